package sso

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"
)

const (
	requestTimeout   = 15 * time.Second
	maxResponseBytes = 1 << 20
)

// Config describes a provider, and this client's registration there.
type Config struct {
	Issuer       string
	ClientID     string
	ClientSecret string   // empty for a public client
	CA           string   // PEM; if empty, the host's certificate authorities are trusted
	Scopes       []string // besides openid
	GroupsClaim  string
	DeviceFlow   bool
	// TrustAddresses accepts an address about whose verification the provider is silent.
	TrustAddresses bool `msgpack:",omitempty"`
}

// Provider is a provider whose endpoints are known. It is safe for concurrent use.
type Provider struct {
	config    Config
	transport transport
	oidc      *oidc.Provider
	scopes    []string
}

// Discover reads the provider's metadata, and checks that it offers the configured flow.
func Discover(ctx context.Context, config Config) (_ *Provider, err error) {
	trust := new(tls.Config)
	if config.CA != "" {
		if trust.RootCAs = x509.NewCertPool(); !trust.RootCAs.AppendCertsFromPEM([]byte(config.CA)) {
			return nil, errors.New("the CA file has no certificate in PEM format")
		}
	}
	p := &Provider{config: config, scopes: []string{oidc.ScopeOpenID}}
	p.transport.next = &http.Transport{Proxy: http.ProxyFromEnvironment, TLSClientConfig: trust, DisableKeepAlives: true}
	if p.oidc, err = oidc.NewProvider(p.transport.attach(ctx), config.Issuer); err != nil {
		return nil, fmt.Errorf("read the provider's metadata: %w", err)
	}
	var metadata struct {
		Scopes []string `json:"scopes_supported"`
	}
	switch err := p.oidc.Claims(&metadata); {
	case err != nil:
		return nil, fmt.Errorf("read the provider's metadata: %w", err)
	case config.DeviceFlow && !isHTTPS(p.oidc.Endpoint().DeviceAuthURL):
		return nil, errors.New("the provider does not offer the device flow")
	case !config.DeviceFlow && !isHTTPS(p.oidc.Endpoint().AuthURL):
		return nil, errors.New("the provider has no authorization endpoint with HTTPS")
	}
	wanted := config.Scopes
	if len(wanted) == 0 { // some providers refuse a scope that they do not know
		wanted = slices.DeleteFunc([]string{"profile", "email", "groups"}, func(s string) bool { return !slices.Contains(metadata.Scopes, s) })
	}
	// Without this scope, many providers issue no refresh token. Keycloak may refuse it for one user, which the device flow learns
	// too late for a retry.
	if slices.Contains(metadata.Scopes, oidc.ScopeOfflineAccess) && !config.DeviceFlow {
		wanted = append(slices.Clone(wanted), oidc.ScopeOfflineAccess)
	}
	for _, scope := range wanted {
		if !slices.Contains(p.scopes, scope) {
			p.scopes = append(p.scopes, scope)
		}
	}
	return p, nil
}

// withFewerScopes returns a provider that asks for one optional scope less, or nil if that is no remedy for err.
// Keycloak advertises the scopes of all its clients, but refuses those that this client lacks, and answers not_allowed for a
// user who may have no offline token. Scopes that the user has configured are never left out.
func (p *Provider) withFewerScopes(err error) *Provider {
	refused, isRefusal := errors.AsType[*refusal](err)
	if !isRefusal {
		return nil
	}

	optional := map[string][]string{invalidScope: {oidc.ScopeOfflineAccess, "groups"}, "not_allowed": {oidc.ScopeOfflineAccess}}
	for _, scope := range optional[refused.Code] {
		if slices.Contains(p.scopes, scope) && !slices.Contains(p.config.Scopes, scope) {
			narrower := *p
			narrower.scopes = slices.DeleteFunc(slices.Clone(p.scopes), func(other string) bool { return other == scope })
			return &narrower
		}
	}
	return nil
}

func (p *Provider) client(redirectURI string) *oauth2.Config {
	endpoint := p.oidc.Endpoint()
	if p.config.ClientSecret == "" {
		endpoint.AuthStyle = oauth2.AuthStyleInParams
	}
	return &oauth2.Config{ClientID: p.config.ClientID, ClientSecret: p.config.ClientSecret, Endpoint: endpoint, RedirectURL: redirectURI, Scopes: p.scopes}
}

func isHTTPS(address string) bool {
	u, err := url.Parse(address)
	return err == nil && u.Scheme == "https" && u.Host != ""
}

// transport requires HTTPS, also after a redirect, and limits the size of responses.
type transport struct {
	next           http.RoundTripper
	user, password string // for basic authentication, if not empty
}

// attach returns a context with which the libraries use t.
func (t transport) attach(ctx context.Context) context.Context {
	return oidc.ClientContext(ctx, t.client())
}

func (t transport) client() *http.Client { return &http.Client{Transport: t, Timeout: requestTimeout} }

func (t transport) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.URL.Scheme != "https" {
		return nil, errors.New("the provider must use HTTPS")
	}
	if isRedirected := r.Response != nil; t.user != "" && !isRedirected {
		r = r.Clone(r.Context())
		r.SetBasicAuth(url.QueryEscape(t.user), url.QueryEscape(t.password))
	}
	response, err := t.next.RoundTrip(r)
	if err == nil {
		response.Body = http.MaxBytesReader(nil, response.Body, maxResponseBytes)
	}
	return response, err
}
