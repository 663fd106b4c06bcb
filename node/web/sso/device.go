package sso

import (
	"cmp"
	"context"
	"errors"
	"net/url"
	"sync"
	"time"

	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"
)

// ErrPending means that the user has not confirmed a device login yet.
var ErrPending = errors.New("the login is not confirmed yet")

// pollStep is RFC 8628's default interval between polls, and its increase when the provider asks for one.
const pollStep = 5 * time.Second

// DeviceLogin is a login by the device flow, in which the user confirms UserCode at URL.
type DeviceLogin struct {
	URL, UserCode string

	provider *Provider
	// request makes one token request. oauth2's own device client blocks, which would take a goroutine for each anonymous visitor.
	request clientcredentials.Config

	mu       sync.Mutex
	interval time.Duration
	polled   time.Time
}

// BeginDeviceLogin asks the provider for a user code.
func (p *Provider) BeginDeviceLogin(ctx context.Context) (*DeviceLogin, error) {
	grant, style, err := p.authorizeDevice(ctx)
	if err != nil {
		err = p.requestError("request a device code", err)
		narrower := p.withFewerScopes(err)
		if narrower == nil {
			return nil, err
		}
		return narrower.BeginDeviceLogin(ctx)
	}
	page := cmp.Or(grant.VerificationURIComplete, grant.VerificationURI)
	if !isHTTPS(page) {
		return nil, errors.New("request a device code: the provider's page does not use HTTPS")
	}
	return &DeviceLogin{
		URL: page, UserCode: grant.UserCode, provider: p,
		interval: cmp.Or(time.Duration(max(grant.Interval, 0))*time.Second, pollStep), polled: time.Now(),
		request: clientcredentials.Config{
			ClientID: p.config.ClientID, ClientSecret: p.config.ClientSecret, TokenURL: p.oidc.Endpoint().TokenURL, AuthStyle: style,
			EndpointParams: url.Values{"grant_type": {"urn:ietf:params:oauth:grant-type:device_code"}, "device_code": {grant.DeviceCode}},
		},
	}, nil
}

// authorizeDevice also finds out where the provider expects this client's secret, which oauth2 does not send here by itself.
func (p *Provider) authorizeDevice(ctx context.Context) (*oauth2.DeviceAuthResponse, oauth2.AuthStyle, error) {
	var secret []oauth2.AuthCodeOption
	if p.config.ClientSecret != "" {
		secret = append(secret, oauth2.SetAuthURLParam("client_secret", p.config.ClientSecret))
	}
	grant, err := p.client("").DeviceAuth(p.transport.attach(ctx), secret...)
	refused := refusalOf(err)
	if refused == nil || refused.Code == invalidScope || secret == nil {
		return grant, oauth2.AuthStyleInParams, err
	}
	basic := transport{next: p.transport.next, user: p.config.ClientID, password: p.config.ClientSecret}
	grant, err = p.client("").DeviceAuth(basic.attach(ctx))
	return grant, oauth2.AuthStyleInHeader, err
}

// Poll returns the user who has confirmed the code, or ErrPending. It asks no more often than the provider allows.
func (l *DeviceLogin) Poll(ctx context.Context) (Identity, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if time.Since(l.polled) < l.interval {
		return Identity{}, ErrPending
	}
	token, err := l.request.Token(l.provider.transport.attach(ctx))
	l.polled = time.Now()
	switch refusal, isRefused := errors.AsType[*oauth2.RetrieveError](err); {
	case isRefused && refusal.ErrorCode == "slow_down":
		l.interval += pollStep
		return Identity{}, ErrPending
	case isRefused && refusal.ErrorCode == "authorization_pending":
		return Identity{}, ErrPending
	case err != nil:
		return Identity{}, l.provider.requestError("redeem the device code", err)
	}

	client := l.provider.client("")
	client.Endpoint.AuthStyle = l.request.AuthStyle
	return l.provider.identify(ctx, client, token, "")
}
