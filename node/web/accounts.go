package web

import (
	"cmp"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/store"
)

const (
	tokenPrefix                          = "vmctl_"
	minPasswordLength, maxPasswordLength = 12, 256
	linkUser                             = "root" // who has logged in with a login link
	maxAccounts                          = 256
)

var accountNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9._@-]*$`)

var roleNames = map[api.AccountRole]string{api.Look: "viewer", api.Operate: "operator", api.Administer: "admin"}

// RoleDisplayName returns the name of a role as users see and type it, such as "viewer". The JSON
// API uses the values of api.AccountRole instead.
func RoleDisplayName(role api.AccountRole) string { return cmp.Or(roleNames[role], string(role)) }

type account struct {
	Role    api.AccountRole
	Salt    string // empty for a token
	Hash    string
	Expires time.Time // zero if the account never expires

	TOTPSeed       string   `msgpack:",omitempty"` // empty without a second factor
	TOTPFirstStep  int64    `msgpack:",omitempty"` // time step of the code that confirmed the seed, which is thereby spent
	RecoveryHashes []string `msgpack:",omitempty"`
	FactorChanges  int      `msgpack:",omitempty"` // also counts new roles and renewals, so that no basis comes back
}

func (a account) passwordHash() string { return strings.TrimPrefix(a.Hash, secondFactorMark) }

// basis changes with everything that must end the user's sessions. Two nodes of a partition can count alike, but their recovery
// codes differ.
func (a account) basis() string { return fmt.Sprint(a.Hash, a.Role, a.RecoveryHashes, a.FactorChanges) }

func (a account) revision() string {
	return hashSecret(fmt.Sprint(a.basis(), a.Expires.UnixNano()))[:16]
}

func (a account) differsFrom(revision string) bool { return revision != "" && revision != a.revision() }

func (a account) isValid() bool {
	return a.Hash != "" && (a.Expires.IsZero() || time.Now().Before(a.Expires))
}

// Authenticator manages the users, tokens, sessions and login links that give access to this node.
type Authenticator struct {
	// PBKDF2Iterations is the PBKDF2 iteration count. Only tests may lower it, because stored hashes depend
	// on it.
	PBKDF2Iterations int
	Surroundings

	accounts records.UserSettings[account]
	sso      records.UserSettings[ssoSettings]
	spent    *spentCodes
	record   func(kind, text string)
	hashing  chan struct{} // semaphore that allows one password hash at a time, so that logins cannot take the CPUs from the guests

	mu       sync.Mutex
	sessions map[string]session // by hash of the secret
	attempts loginAttempts
	guesses  map[string]codeGuesses // by user
}

// Surroundings is what an Authenticator knows beyond its node. The zero value is a single host without another site.
type Surroundings struct {
	Cluster Cluster
	// SourceOfToken, if not nil, returns the site that has a token of `vmctl dr accept`, or "".
	SourceOfToken func(token string) string
}

// NewAuthenticator returns an Authenticator that stores its accounts in db, through writer. It calls
// recordEvent to write to the event log.
func NewAuthenticator(db *store.DB, writer records.SettingWriter, around Surroundings, recordEvent func(kind, text string)) *Authenticator {
	if around.Cluster == nil {
		around.Cluster = standalone{}
	}

	return &Authenticator{
		accounts:     records.NewUserSettings[account](db, records.KindAccount, writer),
		sso:          records.NewUserSettings[ssoSettings](db, records.KindSSO, writer),
		spent:        newSpentCodes(records.NewSharedSettings[spentRecord](db, "spent-codes", func() {})),
		Surroundings: around, guesses: map[string]codeGuesses{},
		record: recordEvent, PBKDF2Iterations: 600_000, hashing: make(chan struct{}, 1), sessions: map[string]session{}, attempts: loginAttempts{},
	}
}

func hashSecret(secret string) string {
	sum := sha256.Sum256([]byte(secret))
	return hex.EncodeToString(sum[:])
}

func (k *Authenticator) hashPassword(password, salt string) (string, error) {
	key, err := pbkdf2.Key(sha256.New, password, []byte(salt), k.PBKDF2Iterations, 32)
	return hex.EncodeToString(key), err
}

// Accounts lists the users and API tokens. It implements api.AccessManager.
func (k *Authenticator) Accounts() ([]api.Account, error) {
	all, err := k.accounts.All()
	list := []api.Account{}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		item := api.Account{Name: name, Role: all[name].Role, User: all[name].Salt != "", TOTP: all[name].TOTPSeed != ""}
		item.Revision = all[name].revision()
		if expires := all[name].Expires; !expires.IsZero() {
			item.Expires = &api.Time{Time: expires}
		}
		list = append(list, item)
	}
	return list, err
}

// SetAccount creates a user or API token, or replaces the one with the same name. It implements
// api.AccessManager.
func (k *Authenticator) SetAccount(a api.Account) (api.Account, error) {
	all, err := k.accounts.All()
	previous, exists := all[a.Name]
	a.Role = cmp.Or(a.Role, previous.Role, api.Look)
	keepsPassword := exists && (a.KeepPassword || a.ChangeTOTP != nil) && a.Secret == ""
	badPassword := checkPasswordLength(a.Name, a.Secret)
	switch {
	case err != nil:
	case len(a.Name) > 64 || !accountNamePattern.MatchString(a.Name):
		err = api.Errorf(api.Usage, "name %.70q: use 1 to 64 of a-z, 0-9 and ._@-", a.Name).WithField("name")
	case a.Name == linkUser && !exists:
		err = api.Errorf(api.Usage, "name %s: that is the name of a login link and of the hosts' own user; choose another", a.Name).WithField("name")
	case previous.differsFrom(a.IfRevision):
		err = errAccountChanged("change", a.Name)
	case a.KeepPassword && !exists:
		err = errNoAccount(a.Name)
	case a.KeepPassword && a.Secret != "":
		err = api.Errorf(api.Usage, "change %s: give a password or keep_password, not both", a.Name)
	case !a.Role.May(api.Look):
		err = api.Errorf(api.Usage, "role %.70q: use look, operate or administer", a.Role)
	case !a.User && a.ChangeTOTP != nil:
		err = api.Errorf(api.Usage, "the token %s cannot have a second factor", a.Name)
	case a.TOTP && a.ChangeTOTP == nil && previous.TOTPSeed == "":
		err = api.Errorf(api.Usage, "add a second factor to %s: give its secret and a code in change_totp", a.Name)
	case a.User && !keepsPassword && badPassword != nil:
		err = badPassword
	case exists && (a.IfAbsent || !a.User || previous.Salt == ""):
		err = api.Errorf(api.Conflict, "a user or token named %s already exists", a.Name).
			WithCause(model.CauseNameTaken).
			WithHint("Choose another name, or first run `vmctl console rm %s`.", a.Name).WithField("name")
	case !exists && len(all) >= maxAccounts:
		err = api.Errorf(api.Conflict, "the limit of %d users and tokens is reached", maxAccounts)
	}
	if err != nil {
		return api.Account{}, err
	}
	stored := previous
	stored.Role, a.Recovery = a.Role, nil
	a.KeepPassword, a.IfAbsent, a.IfRevision = false, false, ""
	if a.Expires != nil {
		stored.Expires = a.Expires.Time
	}
	a.Expires = nil
	if !stored.Expires.IsZero() {
		a.Expires = &api.Time{Time: stored.Expires}
	}

	if a.ChangedBy == a.Name {
		err = checkAdminRemains("change", all, a.Name, stored)
		if err != nil {
			return api.Account{}, err
		}
	}

	if exists && (stored.Role != previous.Role || !previous.isValid()) {
		stored.FactorChanges++
	}
	if a.ChangeTOTP != nil {
		if a.Recovery, err = k.changeSecondFactor(&stored, a.Name, *a.ChangeTOTP); err != nil {
			return api.Account{}, err
		}
		stored.FactorChanges++
	}
	switch {
	case keepsPassword:
		stored.Hash = previous.passwordHash()
	case a.User:
		stored.Salt = rand.Text()
		stored.Hash, err = k.hashPassword(a.Secret, stored.Salt)
		a.Secret = ""
	default:
		a.Secret = tokenPrefix + rand.Text()
		stored.Hash = hashSecret(a.Secret)
	}
	summary := a.Name + " has the role " + RoleDisplayName(a.Role)
	if a.TOTP, a.ChangeTOTP = stored.TOTPSeed != "", nil; a.TOTP {
		stored.Hash = secondFactorMark + stored.Hash
		summary += " and a second factor"
	} else if previous.TOTPSeed != "" {
		summary += ", and no longer a second factor"
	}
	if err == nil {
		err = k.accounts.Replace(a.Name, previous, &stored)
	}
	if err != nil {
		return api.Account{}, err
	}
	k.record("account-changed", summary)
	return a, nil
}

// RemoveAccount removes a user or API token. It implements api.AccessManager.
func (k *Authenticator) RemoveAccount(a api.Account) error {
	all, err := k.accounts.All()
	previous, exists := all[a.Name]
	switch {
	case err != nil:
	case !exists:
		err = errNoAccount(a.Name)
	case previous.differsFrom(a.IfRevision):
		err = errAccountChanged("remove", a.Name)
	case a.ChangedBy == a.Name:
		err = checkAdminRemains("remove", all, a.Name, account{})
	}
	if err != nil {
		return err
	}

	if err = k.accounts.Set(a.Name, nil); err == nil {
		k.record("account-changed", a.Name+" was removed")
	}
	return err
}

// isAdmin reports whether the account is that of an admin who can log in with a password.
func (a account) isAdmin() bool { return a.Salt != "" && a.Role == api.Administer && a.isValid() }

func (a account) lastsAsLongAs(other account) bool {
	return a.Expires.IsZero() || (!other.Expires.IsZero() && !a.Expires.Before(other.Expires))
}

// checkAdminRemains refuses a change of an admin's own account after which the last admin would be gone sooner.
func checkAdminRemains(verb string, all map[string]account, name string, changed account) error {
	own := all[name]
	if !own.isAdmin() || (changed.isAdmin() && changed.lastsAsLongAs(own)) {
		return nil
	}

	refusal := api.Errorf(api.Conflict, "%s %s: you are the only admin, and would lock yourself out", verb, name).
		WithHint("First give another user the role admin.")
	for otherName, other := range all {
		if otherName == name || !other.isAdmin() {
			continue
		}
		if other.lastsAsLongAs(own) {
			return nil
		}
		refusal = api.Errorf(api.Conflict, "%s %s: the other admins expire before you do, and then none would be left", verb, name).
			WithHint("First give another user the role admin, for at least as long as you have it.")
	}
	return refusal
}

func errAccountChanged(verb, name string) error {
	return api.Errorf(api.Conflict, "%s %s: somebody has changed or removed that account in the meantime", verb, name).
		WithHint("Nothing was done. Look at the accounts again.")
}

func errNoAccount(name string) error {
	return api.Errorf(api.NotFound, "no user or token is named %q", name).WithHint("`vmctl console ls` lists them.")
}
