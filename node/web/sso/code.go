package sso

import (
	"context"
	"crypto/rand"
	"errors"
	"net/url"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"
)

// CodeLogin is a login by the authorization code flow, with PKCE and a nonce.
type CodeLogin struct {
	provider                            *Provider
	redirectURI, state, nonce, verifier string
}

// BeginCodeLogin begins a login from which the provider sends the browser to redirectURI.
func (p *Provider) BeginCodeLogin(redirectURI string) *CodeLogin {
	return &CodeLogin{provider: p, redirectURI: redirectURI, state: rand.Text(), nonce: rand.Text(), verifier: oauth2.GenerateVerifier()}
}

// URL returns the provider's page for this login.
func (l *CodeLogin) URL() string {
	return l.provider.client(l.redirectURI).AuthCodeURL(l.state, oidc.Nonce(l.nonce), oauth2.S256ChallengeOption(l.verifier))
}

// Finish redeems the query with which the browser has returned.
func (l *CodeLogin) Finish(ctx context.Context, query url.Values) (Identity, error) {
	p := l.provider
	switch {
	case query.Get("state") != l.state:
		return Identity{}, errors.New("the response belongs to another login")
	case query.Has("iss") && query.Get("iss") != p.config.Issuer:
		return Identity{}, errors.New("the response comes from another issuer")
	case query.Has("error"):
		return Identity{}, &refusal{Code: query.Get("error"), Description: query.Get("error_description")}
	}
	client := p.client(l.redirectURI)
	token, err := client.Exchange(p.transport.attach(ctx), query.Get("code"), oauth2.VerifierOption(l.verifier))
	if err != nil {
		return Identity{}, p.requestError("redeem the authorization code", err)
	}
	return p.identify(ctx, client, token, l.nonce)
}

// Retry returns a new login that avoids the error of Finish, or nil if there is none. Each retry asks for fewer scopes.
func (l *CodeLogin) Retry(err error) *CodeLogin {
	narrower := l.provider.withFewerScopes(err)
	if narrower == nil {
		return nil
	}
	return narrower.BeginCodeLogin(l.redirectURI)
}
