package web

import (
	"context"
	"crypto/rand"
	"maps"
	"net/netip"
	"sync"
	"time"

	"vmctl/node/web/sso"
)

const (
	ssoLoginLifetime = 10 * time.Minute
	// metadataLifetime keeps anonymous visitors from filling the site's line with requests for the provider's metadata.
	metadataLifetime = time.Minute

	maxPendingPerSource = 64
	maxPendingLogins    = 4096
)

// pendingLogin is a single sign-on that waits for the provider. It has either code or device.
type pendingLogin struct {
	code     *sso.CodeLogin
	device   *sso.DeviceLogin
	settings ssoSettings
	source   netip.Prefix
	began    time.Time
}

func (l pendingLogin) hasExpired() bool { return time.Since(l.began) > ssoLoginLifetime }

// pendingLogins holds each login under a secret that only its browser has.
type pendingLogins struct {
	mu     sync.Mutex
	logins map[string]pendingLogin // by hash of the secret
}

func (p *pendingLogins) add(login pendingLogin) (secret string, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.logins, func(_ string, l pendingLogin) bool { return l.hasExpired() })
	count := 0
	for _, other := range p.logins {
		if other.source == login.source {
			count++
		}
	}
	if count >= maxPendingPerSource || len(p.logins) >= maxPendingLogins {
		return "", false
	}
	if p.logins == nil {
		p.logins = map[string]pendingLogin{}
	}
	secret, login.began = rand.Text(), time.Now()
	p.logins[hashSecret(secret)] = login
	return secret, true
}

// get returns the zero pendingLogin if the login is unknown or has expired.
func (p *pendingLogins) get(secret string) pendingLogin {
	p.mu.Lock()
	defer p.mu.Unlock()
	if login := p.logins[hashSecret(secret)]; !login.hasExpired() {
		return login
	}
	return pendingLogin{}
}

// end removes a login. It returns true only once for each.
func (p *pendingLogins) end(secret string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	_, wasPending := p.logins[hashSecret(secret)]
	delete(p.logins, hashSecret(secret))
	return wasPending
}

type discoveredProvider struct {
	*sso.Provider
	revision string
	at       time.Time
}

func (s *Server) discover(ctx context.Context, settings ssoSettings) (*sso.Provider, error) {
	if known := s.provider.Load(); known != nil && known.revision == settings.Revision && time.Since(known.at) < metadataLifetime {
		return known.Provider, nil
	}
	provider, err := sso.Discover(ctx, settings.Provider)
	if err == nil {
		s.provider.Store(&discoveredProvider{provider, settings.Revision, time.Now()})
	}
	return provider, err
}
