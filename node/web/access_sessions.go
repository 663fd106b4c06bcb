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

// How long things hold.
const (
	LinkLife    = 10 * time.Minute
	SessionLife = 12 * time.Hour
	Lockout     = 5 * time.Minute

	mostAttempts = 10 // of an address within a Lockout
	mostSessions = 64 // of one user
	mostKept     = 10_000
)

// Why somebody does not come in.
var (
	ErrWrong   = errors.New("the name or the password is wrong, or the link was used or is too old")
	ErrTooMany = errors.New("too many attempts: try again in five minutes")
)

// Person is who makes a request.
type Person struct {
	Name string   `json:"name"`
	Role api.Role `json:"role"`
}

// session is in memory only: a host whose disk is full lets people in all the same.
type session struct {
	Person
	proof string // the account's hash, with which it ends; empty: root has printed a link
	ends  time.Time
	link  bool // it is good for one login, and nothing else
}

func (k *Keys) begin(s session, life time.Duration) string {
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.DeleteFunc(k.sessions, func(_ string, s session) bool { return time.Now().After(s.ends) })
	// A user's further session ends that user's oldest, and nobody else's.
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

// Link is a secret that logs an administrator in, once.
func (k *Keys) Link() string {
	return k.begin(session{Person: Person{"root", api.Administer}, link: true}, LinkLife)
}

// End ends a session.
func (k *Keys) End(secret string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.sessions, hash(secret))
}

// EndAll ends all sessions and links.
func (k *Keys) EndAll() {
	k.mu.Lock()
	defer k.mu.Unlock()
	clear(k.sessions)
}

// Who is whose token or session a secret is.
func (k *Keys) Who(secret string) (Person, bool) {
	sum := hash(secret)
	k.mu.Lock()
	s := k.sessions[sum]
	k.mu.Unlock()
	all, _ := k.accounts.All() // without them links alone open
	for name, a := range all {
		if a.Salt == "" && a.Hash == sum && a.holds() {
			return Person{name, a.Role}, true
		}
	}
	a := all[s.Name]
	return s.Person, !s.link && time.Now().Before(s.ends) && (s.proof == "" || a.Hash == s.proof && a.holds())
}

// LogIn begins a session for a user's password, or for a link, which has no name.
func (k *Keys) LogIn(ctx context.Context, from netip.Addr, name, secret string) (string, error) {
	k.mu.Lock()
	s := k.sessions[hash(secret)]
	linked := s.link && time.Now().Before(s.ends)
	tried := 0
	if linked { // nobody guesses one, so others cannot lock root out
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

// byPassword takes as long for a name that nobody has.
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

// attempts are those that have failed, or are under way, by where they come from.
type attempts map[netip.Prefix]attempt

type attempt struct {
	number int
	since  time.Time
}

func (all attempts) count(from netip.Addr, more int) int {
	maps.DeleteFunc(all, func(_ netip.Prefix, a attempt) bool { return time.Since(a.since) > Lockout })
	from = from.Unmap()
	network, _ := from.Prefix(min(64, from.BitLen())) // in IPv6 anybody has so many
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
