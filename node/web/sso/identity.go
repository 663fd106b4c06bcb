package sso

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"
)

// Identity is what the provider says about a user.
type Identity struct {
	Subject string // unique at this issuer
	Name    string // for display only, because users may be able to choose it
	Groups  []string
}

// identify verifies the ID token of a token response. nonce is empty in the device flow, which has none.
func (p *Provider) identify(ctx context.Context, token *oauth2.Token, nonce string) (Identity, error) {
	raw, _ := token.Extra("id_token").(string)
	if raw == "" {
		return Identity{}, errors.New("the provider has sent no ID token: allow the scope openid for this client")
	}
	var all claims
	id, err := p.oidc.Verifier(&oidc.Config{ClientID: p.config.ClientID}).Verify(ctx, raw)
	if err == nil {
		err = id.Claims(&all)
	}
	switch {
	case err != nil:
		return Identity{}, fmt.Errorf("verify the provider's answer: %w", err)
	case nonce != "" && id.Nonce != nonce:
		return Identity{}, errors.New("the ID token belongs to another login")
	case cmp.Or(all.text("azp"), p.config.ClientID) != p.config.ClientID:
		return Identity{}, errors.New("the ID token was issued to another client")
	case id.Subject == "":
		return Identity{}, errors.New("the ID token has no subject")
	}
	if all.lookup(p.config.GroupsClaim) == nil && p.oidc.UserInfoEndpoint() != "" { // some providers keep their ID tokens small
		more, err := p.userInfo(ctx, token, id.Subject)
		if err != nil {
			return Identity{}, fmt.Errorf("read the claim %s from the UserInfo endpoint: %w", p.config.GroupsClaim, err)
		}
		maps.Copy(all, more)
	}
	name := cmp.Or(all.text("preferred_username"), all.text("email"), all.text("name"), id.Subject)
	return Identity{Subject: id.Subject, Name: name, Groups: all.list(p.config.GroupsClaim)}, nil
}

func (p *Provider) userInfo(ctx context.Context, token *oauth2.Token, subject string) (all claims, _ error) {
	info, err := p.oidc.UserInfo(p.transport.attach(ctx), oauth2.StaticTokenSource(token))
	if err != nil {
		return nil, err
	}
	if info.Subject != subject {
		return nil, errors.New("it describes another user")
	}
	err = info.Claims(&all)
	return all, err
}

type claims map[string]any

// lookup returns the claim of that name, or else follows a path such as realm_access.roles.
func (c claims) lookup(name string) any {
	if value, ok := c[name]; ok {
		return value
	}
	for i := range name { // a step may have dots of its own, as a client ID does
		if inner, ok := c[name[:i]].(map[string]any); ok && name[i] == '.' {
			if value := claims(inner).lookup(name[i+1:]); value != nil {
				return value
			}
		}
	}
	return nil
}

func (c claims) text(name string) string {
	text, _ := c.lookup(name).(string)
	return text
}

// list also accepts a single string, which some providers send for a list of one, and Zitadel's object of objects.
func (c claims) list(name string) (texts []string) {
	byName, _ := c.lookup(name).(map[string]any)
	for group, details := range byName {
		if _, isObject := details.(map[string]any); isObject {
			texts = append(texts, group)
		}
	}
	values, isList := c.lookup(name).([]any)
	if !isList {
		values = []any{c.lookup(name)}
	}
	for _, value := range values {
		if text, ok := value.(string); ok {
			texts = append(texts, text)
		}
	}
	return texts
}
