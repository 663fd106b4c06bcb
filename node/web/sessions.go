package web

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"maps"
	"net/netip"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/web/sso"
)

// Lifetimes and limits of logins.
const (
	LoginLinkLifetime = 10 * time.Minute
	SessionLifetime   = 12 * time.Hour
	LockoutPeriod     = 5 * time.Minute

	maxLoginAttempts   = 10 // per address within a LockoutPeriod
	maxSessionsPerUser = 64
	maxTrackedSources  = 10_000
)

// Login errors.
var (
	ErrBadCredentials  = errors.New("the name or password is wrong, or the link has expired or was already used")
	ErrTooManyAttempts = errors.New("too many attempts: try again in five minutes")
)

// Principal is the authenticated user or token that makes a request.
type Principal struct {
	Name string          `json:"name"`
	Role api.AccountRole `json:"role"`
}

// session is a login session or an unused login link. Sessions are not persisted, so logins work
// even when the disk is full.
type session struct {
	Principal
	kind    sessionKind
	basis   string // the account's basis or the revision of single sign-on at the login; a change ends the session
	expires time.Time
	grant   *sso.Grant // of an ssoSession; only confirmSSOSessions uses it
}

type sessionKind int

const (
	unusedLink sessionKind = iota + 1 // allows one login and no API call
	linkSession
	passwordSession
	ssoSession
)

func (k *Authenticator) startSession(s session, lifetime time.Duration) string {
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.DeleteFunc(k.sessions, func(_ string, s session) bool { return time.Now().After(s.expires) })
	// At the limit, evict this user's oldest session, never another user's.
	count, oldest := 0, ""
	for sum, other := range k.sessions {
		if other.Name == s.Name && other.basis == s.basis {
			if count++; count == 1 || other.expires.Before(k.sessions[oldest].expires) {
				oldest = sum
			}
		}
	}
	if count >= maxSessionsPerUser {
		delete(k.sessions, oldest)
	}
	secret := rand.Text()
	s.expires = time.Now().Add(lifetime)
	k.sessions[hashSecret(secret)] = s
	return secret
}

// NewLoginLinkSecret returns the secret of a one-time login link for an administrator.
func (k *Authenticator) NewLoginLinkSecret() string {
	return k.startSession(session{Principal: Principal{linkUser, api.Administer}, kind: unusedLink}, LoginLinkLifetime)
}

// EndSession invalidates the session with the given secret.
func (k *Authenticator) EndSession(sessionSecret string) {
	k.endSessionByHash(hashSecret(sessionSecret))
}

func (k *Authenticator) endSessionByHash(sum string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.sessions, sum)
}

// EndAllSessions invalidates all sessions and login links.
func (k *Authenticator) EndAllSessions() {
	k.mu.Lock()
	defer k.mu.Unlock()
	clear(k.sessions)
}

// Authenticate returns the principal of a token or session secret, and reports whether the secret
// is valid.
func (k *Authenticator) Authenticate(tokenOrSessionSecret string) (caller Principal, valid bool) {
	if k.SourceOfToken != nil {
		if source := k.SourceOfToken(tokenOrSessionSecret); source != "" {
			return Principal{api.SourceCallerPrefix + source, api.Replicate}, true
		}
	}
	sum := hashSecret(tokenOrSessionSecret)
	k.mu.Lock()
	s := k.sessions[sum]
	k.mu.Unlock()
	all, _ := k.accounts.All() // on error, only sessions from login links are valid
	for name, a := range all {
		if a.Salt == "" && a.Hash == sum && a.isValid() {
			return Principal{name, a.Role}, true
		}
	}
	switch s.kind {
	case linkSession:
		valid = true
	case passwordSession:
		valid = all[s.Name].basis() == s.basis && all[s.Name].isValid()
	case ssoSession:
		valid = k.isCurrentSSO(s.basis)
	}
	return s.Principal, valid && time.Now().Before(s.expires)
}

// LogIn starts a session and returns the session's secret. The client presents either a user's name
// and password, or the secret of a login link, which needs no name. A user with a second factor also needs a code.
func (k *Authenticator) LogIn(ctx context.Context, clientAddr netip.Addr, userName, passwordOrLinkSecret, code string) (sessionSecret string, _ error) {
	k.mu.Lock()
	s := k.sessions[hashSecret(passwordOrLinkSecret)]
	linked := s.kind == unusedLink && time.Now().Before(s.expires)
	tried := 0
	// A login link cannot be guessed, so it is exempt from the lockout after failed logins. The
	// host's root user, who can create links, can therefore always log in.
	if linked {
		delete(k.sessions, hashSecret(passwordOrLinkSecret))
	} else {
		tried = k.attempts.count(clientAddr, 1)
	}
	k.mu.Unlock()
	if tried == maxLoginAttempts+1 {
		k.record("login-locked", "logins from "+clientAddr.String()+" have failed too often, and are refused for five minutes")
	}
	if tried > maxLoginAttempts {
		return "", ErrTooManyAttempts
	}
	if s.kind = linkSession; !linked {
		name := strings.ToLower(strings.TrimSpace(userName))
		a, err := k.checkPassword(ctx, name, passwordOrLinkSecret)
		if err == nil && a.TOTPSeed != "" {
			err = k.checkCode(ctx, name, a, code)
		}
		if err == nil || errors.Is(err, ErrCodeRequired) {
			k.mu.Lock()
			k.attempts.count(clientAddr, -1)
			k.mu.Unlock()
		}
		if err != nil {
			return "", err
		}
		s = session{Principal: Principal{name, a.Role}, kind: passwordSession, basis: a.basis()}
	}
	k.record("login", s.Name+" logged in from "+clientAddr.String())
	return k.startSession(s, SessionLifetime), nil
}

// checkPassword verifies a user's password. It takes the same time for an unknown name.
func (k *Authenticator) checkPassword(ctx context.Context, name, password string) (account, error) {
	all, err := k.accounts.All()
	if err != nil {
		return account{}, err
	}
	select {
	case k.hashing <- struct{}{}:
		defer func() { <-k.hashing }()
	case <-ctx.Done():
		return account{}, ErrTooManyAttempts
	}
	a := all[name]
	if sum, err := k.hashPassword(password, a.Salt); err != nil || subtle.ConstantTimeCompare([]byte(sum), []byte(a.passwordHash())) != 1 || !a.isValid() {
		return account{}, ErrBadCredentials
	}
	return a, nil
}

// loginAttempts counts failed and pending logins by source address.
type loginAttempts map[netip.Prefix]attemptCount

type attemptCount struct {
	number int
	since  time.Time
}

func sourceOf(from netip.Addr) netip.Prefix {
	from = from.Unmap()
	network, _ := from.Prefix(min(64, from.BitLen())) // an IPv6 client controls a whole /64
	return network
}

func (all loginAttempts) count(from netip.Addr, delta int) int {
	maps.DeleteFunc(all, func(_ netip.Prefix, a attemptCount) bool { return time.Since(a.since) > LockoutPeriod })
	network := sourceOf(from)
	a, known := all[network]
	if !known && len(all) >= maxTrackedSources {
		return maxTrackedSources
	}
	if a.number += delta; a.number <= maxLoginAttempts && delta > 0 {
		a.since = time.Now()
	}
	all[network] = a
	return a.number
}
