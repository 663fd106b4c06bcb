package sso

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"
)

// Identity is what the provider says about a user.
type Identity struct {
	Subject string // unique at this issuer
	Name    string // for display only, because users may be able to choose it
	Groups  []string
	// Unverified holds the values of the groups claim instead of Groups if the provider has not verified them.
	// Anybody may have entered such an address.
	Unverified []string

	Grant *Grant
}

func idTokenOf(token *oauth2.Token) string {
	raw, _ := token.Extra("id_token").(string)
	return raw
}

// identify verifies the ID token of a token response to client. nonce is empty in the device flow and after a refresh.
func (p *Provider) identify(ctx context.Context, client *oauth2.Config, token *oauth2.Token, nonce string) (Identity, error) {
	raw := idTokenOf(token)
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

	groups := all.list(p.config.GroupsClaim)
	verifications := all.verifications(p.config.GroupsClaim)
	if all.isIncomplete(p.config.GroupsClaim) && p.oidc.UserInfoEndpoint() != "" { // some providers keep their ID tokens small
		more, err := p.userInfo(ctx, token, id.Subject)
		if err != nil {
			return Identity{}, fmt.Errorf("read the claim %s from the UserInfo endpoint: %w", p.config.GroupsClaim, err)
		}
		if more.lookup(p.config.GroupsClaim) != nil {
			groups = more.list(p.config.GroupsClaim)
		}
		verifications = append(verifications, more.verifications(p.config.GroupsClaim)...)
		maps.Copy(all, more)
	}

	name := cmp.Or(all.text("preferred_username"), all.text("email"), all.text("name"), id.Subject)
	grant := &Grant{provider: p, client: client, token: token, subject: id.Subject, expires: id.Expiry}
	if !p.config.trusts(verifications) {
		return Identity{Subject: id.Subject, Name: name, Unverified: groups, Grant: grant}, nil
	}
	return Identity{Subject: id.Subject, Name: name, Groups: groups, Grant: grant}, nil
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

// addressClaims hold a value that many providers let their users enter.
var addressClaims = []string{"email", "emails", "emailaddress", "mail", "phone_number", "preferred_username"}

// isAddressClaim reports whether a claim is one of addressClaims. It may be nested, as user.email is, or have a namespace,
// as https://example.com/email has.
func isAddressClaim(name string) bool {
	return slices.Contains(addressClaims, strings.ToLower(name[strings.LastIndexAny(name, "./:")+1:]))
}

// verifications returns all that the provider says about the verification of a claim. OpenID Connect Core 5.1
// defines email_verified and phone_number_verified. Entra ID has the optional claim xms_edov instead.
func (c claims) verifications(name string) []any {
	values := []any{c.lookup(name + "_verified")}
	if name == "email" {
		values = append(values, c["xms_edov"])
	}
	return slices.DeleteFunc(values, func(value any) bool { return value == nil })
}

// isIncomplete reports whether a claim is missing, or is an address whose verification is missing.
func (c claims) isIncomplete(name string) bool {
	return c.lookup(name) == nil || (isAddressClaim(name) && len(c.verifications(name)) == 0)
}

// trusts reports whether the groups claim counts, given all that the provider says about its verification.
func (c Config) trusts(verifications []any) bool {
	for _, verification := range verifications {
		isVerified, err := strconv.ParseBool(fmt.Sprint(verification)) // some providers send a string
		if err != nil || !isVerified {
			return false
		}
	}
	return len(verifications) > 0 || c.TrustAddresses || !isAddressClaim(c.GroupsClaim)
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
