package sso

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"golang.org/x/oauth2"
)

// ErrRevoked means that the provider no longer vouches for a user, for example because an admin has disabled the account.
var ErrRevoked = errors.New("the provider no longer confirms the login")

// Grant holds the tokens of a login, with which the provider can be asked about its user again. It is not safe for concurrent use.
type Grant struct {
	provider *Provider
	// client has learned at the login where the provider expects the secret. A new one would try both ways, and report the wrong refusal.
	client  *oauth2.Config
	token   *oauth2.Token
	subject string
	expires time.Time // of the ID token

	hasGroupsInUserInfo bool
}

// Confirm asks the provider whether the login still holds, and returns ErrRevoked if not. Any other error leaves that open.
// user is nil unless the provider has described the user anew.
func (g *Grant) Confirm(ctx context.Context) (user *Identity, _ error) {
	if g.token.RefreshToken == "" {
		return g.confirmAccess(ctx)
	}

	p := g.provider
	token, err := g.client.TokenSource(p.transport.attach(ctx), &oauth2.Token{RefreshToken: g.token.RefreshToken}).Token()
	switch {
	case isRefusalOfClient(err):
		return g.confirmAccess(ctx)
	case isRefusalOfGrant(err):
		return nil, fmt.Errorf("%w: %w", ErrRevoked, p.requestError("refresh the token", err))
	case err != nil:
		return nil, p.requestError("refresh the token", err)
	}

	g.token = token
	if idTokenOf(token) == "" { // OpenID Connect Core 12.2 makes it optional
		return g.askUserInfo(ctx)
	}
	current, err := p.identify(ctx, g.client, token, "")
	if err != nil {
		return nil, err
	}
	if current.Subject != g.subject {
		return nil, fmt.Errorf("%w: it describes another user", ErrRevoked)
	}
	return &current, nil
}

// confirmAccess is for a login that cannot be refreshed, which lasts as long as its access token. It presents even an expired
// one, so that only a provider that is there to log the user in again ends the login.
func (g *Grant) confirmAccess(ctx context.Context) (*Identity, error) {
	if g.provider.oidc.UserInfoEndpoint() == "" && time.Now().After(g.expires) {
		return nil, fmt.Errorf("%w: its ID token has expired", ErrRevoked)
	}
	return g.askUserInfo(ctx)
}

// askUserInfo does without oidc.Provider.UserInfo, which has the status of a refusal only in the text of its error.
func (g *Grant) askUserInfo(ctx context.Context) (*Identity, error) {
	p := g.provider
	if p.oidc.UserInfoEndpoint() == "" {
		return nil, nil
	}

	request, err := http.NewRequestWithContext(ctx, http.MethodGet, p.oidc.UserInfoEndpoint(), nil)
	if err != nil {
		return nil, err
	}
	g.token.SetAuthHeader(request)
	response, err := p.transport.client().Do(request)
	if err != nil {
		return nil, fmt.Errorf("ask the UserInfo endpoint: %w", err)
	}
	defer response.Body.Close()

	switch response.StatusCode {
	case http.StatusOK:
		return g.userIn(response.Body), nil
	case http.StatusUnauthorized, http.StatusForbidden:
		return nil, fmt.Errorf("%w: the UserInfo endpoint answers %d", ErrRevoked, response.StatusCode)
	}
	return nil, fmt.Errorf("ask the UserInfo endpoint: it answers %d", response.StatusCode)
}

// userIn returns nil if a UserInfo response says nothing about the user's groups. An address is left to the ID token, which verifies it.
func (g *Grant) userIn(response io.Reader) *Identity {
	var all claims
	claim := g.provider.config.GroupsClaim
	err := json.NewDecoder(response).Decode(&all) // a signed response is no JSON
	if err != nil || all.text("sub") != g.subject || isAddressClaim(claim) {
		return nil
	}

	g.hasGroupsInUserInfo = g.hasGroupsInUserInfo || all.lookup(claim) != nil // providers omit an empty list
	if !g.hasGroupsInUserInfo {
		return nil
	}
	return &Identity{Subject: g.subject, Groups: all.list(claim)}
}

// isRefusalOfClient reports whether the provider lets this client refresh no token at all.
func isRefusalOfClient(err error) bool {
	refused := refusalOf(err)
	return refused != nil && slices.Contains([]string{"invalid_client", "unauthorized_client", "unsupported_grant_type"}, refused.Code)
}

// isRefusalOfGrant accepts more than RFC 6749's invalid_grant, because providers use other codes, or none. A 401 or 403 without
// a code may come from a proxy.
func isRefusalOfGrant(err error) bool {
	refused, isRefusal := errors.AsType[*oauth2.RetrieveError](err)
	if !isRefusal || refused.ErrorCode == "temporarily_unavailable" || refused.ErrorCode == "server_error" {
		return false
	}

	status := refused.Response.StatusCode
	isDenied := status == http.StatusUnauthorized || status == http.StatusForbidden
	return status == http.StatusBadRequest || (isDenied && refused.ErrorCode != "")
}
