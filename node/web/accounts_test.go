package web

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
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

func TestAccountChanges(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	user := func(name string, role api.AccountRole) api.Account {
		return api.Account{Name: name, User: true, Role: role, KeepPassword: true, ChangedBy: "anna"}
	}
	expiring := user("anna", api.Administer)
	expiring.Expires = &api.Time{Time: time.Now().Add(time.Hour)}

	for i, step := range []struct {
		change api.Account
		want   api.Code
	}{
		{user("anna", api.Administer), api.NotFound},
		{api.Account{Name: "root", User: true, Secret: ownPassword}, api.Usage},
		{api.Account{Name: "anna", User: true, Role: api.Administer, Secret: ownPassword, IfAbsent: true}, ""},
		{api.Account{Name: "anna", User: true, Secret: "another password", IfAbsent: true}, api.Conflict},
		{api.Account{Name: "robot", Role: api.Administer}, ""}, // a token cannot log in
		{user("anna", api.Look), api.Conflict},
		{expiring, api.Conflict},
		{api.Account{Name: "ben", User: true, Secret: ownPassword}, ""},
		{user("ben", api.Administer), ""},
		{user("anna", api.Operate), ""},
	} {
		var got api.Code
		_, err := s.SetAccount(step.change)
		if err != nil {
			got = api.AsError(err).Code
		}
		if got != step.want {
			t.Errorf("step %d: %v, want the code %q", i, err, step.want)
		}
	}

	s.passwordSession("ben", "") // a new role has kept the password
	if s.RemoveAccount(api.Account{Name: "ben", ChangedBy: "ben"}) == nil {
		t.Error("the only admin has removed that account")
	}
	must(t, s.RemoveAccount(api.Account{Name: "ben"})) // root can always get a login link
}

func TestViewerChangesOwnPassword(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	_, err := s.SetAccount(api.Account{Name: "anna", User: true, Role: api.Look, Secret: "the first password"})
	must(t, err)
	secret, err := s.LogIn(t.Context(), netip.IPv6Loopback(), "anna", "the first password", "")
	must(t, err)
	session := http.Header{"Authorization": {"Bearer " + secret}}
	change := func(status int, from http.Header, old, next string) {
		t.Helper()
		s.want(status, "POST /session/password", fmt.Sprintf(`{"password": %q, "secret": %q}`, old, next), from)
	}

	change(http.StatusForbidden, s.token(api.Administer), "the first password", ownPassword)
	change(http.StatusForbidden, session, "a wrong password", ownPassword)
	change(http.StatusBadRequest, session, "the first password", "short")
	change(http.StatusOK, session, "the first password", ownPassword)

	s.want(http.StatusUnauthorized, "GET /v1/status", "", session)
	s.want(http.StatusForbidden, "GET /v1/accounts", "", s.passwordSession("anna", ""))
}

func TestPageOfAnotherUserIsRefused(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	header := s.token(api.Look)
	for page, status := range map[string]int{
		"name=look&role=look": http.StatusOK, "name=anna&role=look": http.StatusUnauthorized, "name=look&role=administer": http.StatusUnauthorized,
	} {
		header.Set(userHeader, page)
		s.want(status, "GET /v1/status", "", header)
	}
}

func TestEndedSessionsStayEnded(t *testing.T) {
	past, future := &api.Time{Time: time.Now().Add(-time.Hour)}, &api.Time{Time: time.Now().Add(time.Hour)}
	for name, changes := range map[string][]api.Account{
		"demoted and promoted": {{Role: api.Look}, {Role: api.Administer}},
		"expired and extended": {{Expires: past}, {Expires: future}},
	} {
		s := newServer(t, t.TempDir())
		_, err := s.SetAccount(api.Account{Name: "anna", User: true, Role: api.Administer, Secret: ownPassword})
		must(t, err)
		session, err := s.LogIn(t.Context(), netip.IPv6Loopback(), "anna", ownPassword, "")
		must(t, err)

		for _, change := range changes {
			change.Name, change.User, change.KeepPassword = "anna", true, true
			_, err = s.SetAccount(change)
			must(t, err)
		}
		if _, valid := s.Authenticate(session); valid {
			t.Errorf("%s: the old session is valid again", name)
		}
	}
}

func TestResetDuringLoginVoidsTheConfirmation(t *testing.T) {
	s := newServer(t, t.TempDir())
	setPassword := func(password string) {
		_, err := s.SetAccount(api.Account{Name: "anna", User: true, Secret: password})
		must(t, err)
	}
	setPassword(ownPassword)
	s.Authenticator.record = func(kind, _ string) {
		if kind == "login" { // the old password has just been checked
			setPassword("the admin's choice")
		}
	}

	err := s.confirmLogin(httptest.NewRequest(http.MethodPost, "/", nil), "anna", ownPassword, "")
	if !errors.Is(err, ErrBadCredentials) {
		t.Errorf("the replaced password gives %v", err)
	}
}

func TestChangedAccountIsNeitherEditedNorRemoved(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	save := func(role api.AccountRole) (edit api.Account) {
		_, err := s.SetAccount(api.Account{Name: "anna", User: true, Secret: ownPassword, Role: role})
		must(t, err)
		list, err := s.Accounts()
		must(t, err)
		return api.Account{Name: "anna", User: true, Secret: ownPassword, IfRevision: list[0].Revision}
	}
	stale := save(api.Look)
	wantRefusal := func(when string) {
		t.Helper()
		_, err := s.SetAccount(stale)
		if err == nil || s.RemoveAccount(stale) == nil {
			t.Errorf("%s, an outdated request has succeeded", when)
		}
	}

	must(t, s.RemoveAccount(stale))
	wantRefusal("after a removal")
	save(api.Look)
	wantRefusal("after a namesake was created")
	fresh := save(api.Administer)
	wantRefusal("after a promotion")

	_, err := s.SetAccount(fresh)
	must(t, err)
}

func TestNoAdminShortensTheTimeForWhichThereIsOne(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	now := time.Now()
	expire := func(name string, days int) error {
		expires := api.Time{Time: now.AddDate(0, 0, days)}
		_, err := s.SetAccount(api.Account{Name: name, User: true, Role: api.Administer, Secret: ownPassword, Expires: &expires, ChangedBy: "anna"})
		return err
	}

	must(t, expire("anna", 300))
	must(t, expire("anna", 300))
	must(t, expire("anna", 400))
	if expire("anna", 1) == nil {
		t.Error("the only admin has shortened that account's expiry")
	}

	must(t, expire("ben", 1))
	if expire("anna", 1) == nil || s.RemoveAccount(api.Account{Name: "anna", ChangedBy: "anna"}) == nil {
		t.Error("the only admin who is left tomorrow has ended that account")
	}

	must(t, expire("ben", 400))
	must(t, expire("anna", 1))

	saved, err := s.SetAccount(api.Account{Name: "anna", User: true, KeepPassword: true, Expires: &api.Time{}})
	if err != nil || saved.Expires != nil {
		t.Errorf("the expiry is still %v: %v", saved.Expires, err)
	}
}
