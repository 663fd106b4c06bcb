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
)

// Lifetimes and limits of logins.
const (
	LinkLife    = 10 * time.Minute
	SessionLife = 12 * time.Hour
	Lockout     = 5 * time.Minute

	mostAttempts = 10 // per address within a LockoutPeriod
	mostSessions = 64 // per user
	mostKept     = 10_000
)

// Login errors.
var (
	ErrWrong   = errors.New("the name or the password is wrong, or the link was used or is too old")
	ErrTooMany = errors.New("too many attempts: try again in five minutes")
)

// Principal is the authenticated user or token that makes a request.
type Person struct {
	Name string   `json:"name"`
	Role api.Role `json:"role"`
}

// session is a login session or an unused login link. Sessions are not persisted, so logins work
// even when the disk is full.
type session struct {
	Person
	proof string // password hash at login, so a change ends the session; empty for root's link
	ends  time.Time
	link  bool // valid for one login and nothing else
}

func (k *Keys) begin(s session, life time.Duration) string {
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.DeleteFunc(k.sessions, func(_ string, s session) bool { return time.Now().After(s.ends) })
	// At the limit, evict this user's oldest session, never another user's.
	own, oldest := 0, ""
	for sum, other := range k.sessions {
		if other.Name == s.Name && other.proof == s.proof {
			if own++; own == 1 || other.ends.Before(k.sessions[oldest].ends) {
				oldest = sum
			}
		}
	}
	if own >= mostSessions {
		delete(k.sessions, oldest)
	}
	secret := rand.Text()
	s.ends = time.Now().Add(life)
	k.sessions[hash(secret)] = s
	return secret
}

// NewLoginLink returns the secret of a one-time login link for an administrator.
func (k *Keys) Link() string {
	return k.begin(session{Person: Person{"root", api.Administer}, link: true}, LinkLife)
}

// EndSession invalidates the session with the given secret.
func (k *Keys) End(secret string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.sessions, hash(secret))
}

// EndAllSessions invalidates all sessions and login links.
func (k *Keys) EndAll() {
	k.mu.Lock()
	defer k.mu.Unlock()
	clear(k.sessions)
}

// Authenticate returns the principal of a token or session secret, and reports whether the secret
// is valid.
func (k *Keys) Who(secret string) (Person, bool) {
	sum := hash(secret)
	k.mu.Lock()
	s := k.sessions[sum]
	k.mu.Unlock()
	all, _ := k.accounts.All() // on error, only sessions from login links are valid
	for name, a := range all {
		if a.Salt == "" && a.Hash == sum && a.holds() {
			return Person{name, a.Role}, true
		}
	}
	a := all[s.Name]
	return s.Person, !s.link && time.Now().Before(s.ends) && (s.proof == "" || a.Hash == s.proof && a.holds())
}

// LogIn starts a session and returns its secret. secret is either the named user's password or a
// login link, which needs no name.
func (k *Keys) LogIn(ctx context.Context, from netip.Addr, name, secret string) (string, error) {
	k.mu.Lock()
	s := k.sessions[hash(secret)]
	linked := s.link && time.Now().Before(s.ends)
	tried := 0
	if linked { // links cannot be guessed, so they bypass the lockout and root always gets in
		delete(k.sessions, hash(secret))
	} else {
		tried = k.attempts.count(from, 1)
	}
	k.mu.Unlock()
	if tried == mostAttempts+1 {
		k.record("login-locked", "logins from "+from.String()+" have failed too often, and are refused for five minutes")
	}
	if tried > mostAttempts {
		return "", ErrTooMany
	}
	if !linked {
		var err error
		if s, err = k.byPassword(ctx, strings.ToLower(strings.TrimSpace(name)), secret); err != nil {
			return "", err
		}
		k.mu.Lock()
		k.attempts.count(from, -1)
		k.mu.Unlock()
	}
	s.link = false
	k.record("login", s.Name+" has logged in from "+from.String())
	return k.begin(s, SessionLife), nil
}

// checkPassword verifies a user's password. It takes the same time for an unknown name.
func (k *Keys) byPassword(ctx context.Context, name, password string) (session, error) {
	all, err := k.accounts.All()
	if err != nil {
		return session{}, err
	}
	select {
	case k.hashing <- struct{}{}:
		defer func() { <-k.hashing }()
	case <-ctx.Done():
		return session{}, ErrTooMany
	}
	a := all[name]
	if sum, err := k.stretch(password, a.Salt); err != nil || subtle.ConstantTimeCompare([]byte(sum), []byte(a.Hash)) != 1 || !a.holds() {
		return session{}, ErrWrong
	}
	return session{Person: Person{name, a.Role}, proof: a.Hash}, nil
}

// loginAttempts counts failed and pending logins by source address.
type attempts map[netip.Prefix]attempt

type attempt struct {
	number int
	since  time.Time
}

func (all attempts) count(from netip.Addr, more int) int {
	maps.DeleteFunc(all, func(_ netip.Prefix, a attempt) bool { return time.Since(a.since) > Lockout })
	from = from.Unmap()
	network, _ := from.Prefix(min(64, from.BitLen())) // an IPv6 client controls a whole /64
	a, known := all[network]
	if !known && len(all) >= mostKept {
		return mostKept
	}
	if a.number += more; a.number <= mostAttempts && more > 0 {
		a.since = time.Now()
	}
	all[network] = a
	return a.number
}
