package web

import (
	"errors"
	"net/netip"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/store/bubbletest"
)

func TestAuthentication(t *testing.T) {
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	bubbletest.Test(t, func(t *testing.T) {
		k, from := NewAuthenticator(db, records.LocalWriter{DB: db}, Surroundings{}, func(_, _ string) {}), netip.MustParseAddr("192.0.2.1")
		k.PBKDF2Iterations = 1
		const password = "twelve letters"
		set := func(a api.Account) string {
			a, err := k.SetAccount(a)
			if err != nil {
				t.Fatal(err)
			}
			return a.Secret
		}
		logIn := func(name, secret string, want error) string {
			t.Helper()
			session, err := k.LogIn(t.Context(), from, name, secret, "")
			if !errors.Is(err, want) {
				t.Errorf("%q: %v, not %v", name, err, want)
			}
			return session
		}
		wantRole := func(secret string, want api.AccountRole) {
			t.Helper()
			if p, ok := k.Authenticate(secret); ok != (want != "") || ok && p.Role != want {
				t.Errorf("%+v, %v; wanted %q", p, ok, want)
			}
		}
		set(api.Account{Name: "anna", User: true, Role: api.Operate, Secret: password})
		token := set(api.Account{Name: "robot", Expires: &api.Time{Time: time.Now().Add(time.Hour)}})
		link, late := k.NewLoginLinkSecret(), k.NewLoginLinkSecret()
		wantRole("", "")
		wantRole(link, "")
		wantRole(password, "")
		wantRole(token, api.Look)
		for range maxLoginAttempts {
			logIn("anna", "a guess", ErrBadCredentials)
		}
		logIn("anna", password, ErrTooManyAttempts)
		root := logIn("", link, nil)
		time.Sleep(LockoutPeriod + time.Second)
		logIn("", link, ErrBadCredentials)
		anna := logIn("Anna ", password, nil)
		wantRole(anna, api.Operate)
		set(api.Account{Name: "anna", User: true, Secret: password + "!"})
		wantRole(anna, "")
		time.Sleep(time.Hour)
		logIn("", late, ErrBadCredentials)
		wantRole(token, "")
		wantRole(root, api.Administer)
		time.Sleep(SessionLifetime)
		wantRole(root, "")
	})
}

func TestSessionLimitIsPerUser(t *testing.T) {
	bubbletest.Test(t, func(*testing.T) {
		k := NewAuthenticator(nil, nil, Surroundings{}, nil)
		begin := func(name string) string {
			<-time.After(time.Second)
			return hashSecret(k.startSession(session{Principal: Principal{Name: name}}, SessionLifetime))
		}
		admin, first, second := begin("admin"), begin("viewer"), begin("viewer")
		for range maxSessionsPerUser - 1 {
			begin("viewer")
		}
		for sum, want := range map[string]string{admin: "admin", first: "", second: "viewer"} {
			if got := k.sessions[sum].Name; got != want {
				t.Errorf("a session of %q, want %q", got, want)
			}
		}
	})
}
