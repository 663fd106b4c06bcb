package web

import (
	"crypto/tls"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/oauth2-proxy/mockoidc"

	"vmctl/node/api"
	"vmctl/node/web/sso"
	"vmctl/store/bubbletest"
)

var testRoles = []api.GroupRole{{Role: api.Operate, Group: "it"}, {Role: api.Look, Group: "staff"}, {Role: api.Administer, Group: "root"}}

// ssoSite is a console whose agent answers with the caller's name and role.
type ssoSite struct {
	*site
	lastFailure atomic.Value
}

func (*ssoSite) RecordDeniedCall(*http.Request, string, string)        {}
func (s *ssoSite) RecordFailedLogin(_ *http.Request, _, reason string) { s.lastFailure.Store(reason) }

func newSSOSite(t *testing.T) *ssoSite {
	s := &ssoSite{site: newSite(t, func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, api.ClaimedCaller(r.Header).Role, " ", api.ClaimedCaller(r.Header).User)
	})}
	s.Audit, s.client.CheckRedirect = s, func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return s
}

func (s *ssoSite) set(settings api.SSO) {
	s.t.Helper()
	if shown, err := s.SetSSO(s.t.Context(), settings); err != nil || shown.ClientSecret != nil {
		s.t.Fatalf("%+v, %v", shown, err)
	}
}

func cookieOf(response http.Header) http.Header {
	if pair, _, ok := strings.Cut(response.Get("Set-Cookie"), ";"); ok {
		return http.Header{"Cookie": {pair}}
	}
	return nil
}

func (s *ssoSite) begin() (prompt ssoPrompt, browser http.Header) {
	s.t.Helper()
	body, header := s.want(http.StatusOK, "POST /sso/begin", "", nil)
	must(s.t, json.Unmarshal([]byte(body), &prompt))
	if cookie := header.Get("Set-Cookie"); !strings.HasSuffix(cookie, "HttpOnly; Secure; SameSite=Lax") {
		s.t.Fatalf("the cookie is %q: %v", cookie, s.lastFailure.Load())
	}
	return prompt, cookieOf(header)
}

func (s *ssoSite) stateOf(address string) string {
	parsed, err := url.Parse(address)
	must(s.t, err)
	return parsed.Query().Get("state")
}

// comeBack returns from the provider. It expects either a session, or a failure with that reason.
func (s *ssoSite) comeBack(address string, browser http.Header, failure string) (session http.Header) {
	s.t.Helper()
	s.lastFailure.Store("")
	_, header := s.want(http.StatusSeeOther, "GET "+strings.TrimPrefix(address, s.url), "", browser)
	if reason := s.lastFailure.Load().(string); (cookieOf(header) == nil) != (failure != "") || !strings.Contains(reason, failure) {
		s.t.Errorf("the session is %v and the failure %q, want %q", cookieOf(header), reason, failure)
	}
	return cookieOf(header)
}

func (s *ssoSite) wantAnna(session http.Header) {
	s.t.Helper()
	if caller, _ := s.want(http.StatusOK, "GET /v1/vms", "", session); !strings.HasPrefix(caller, "operate sso/anna/") {
		s.t.Errorf("the agent is called by %q: %v", caller, s.lastFailure.Load())
	}
}

// mockUser is anna, with some claims of her ID token replaced.
type mockUser jwt.MapClaims

func (mockUser) ID() string { return "17" }
func (mockUser) Userinfo([]string) ([]byte, error) {
	return []byte(`{"sub": "17", "groups": "it"}`), nil
}

func (u mockUser) Claims(_ []string, base *mockoidc.IDTokenClaims) (jwt.Claims, error) {
	claims := jwt.MapClaims{
		"iss": base.Issuer, "aud": base.Audience, "exp": base.ExpiresAt, "nonce": base.Nonce,
		"sub": u.ID(), "preferred_username": "anna", "groups": []string{"staff", "it"},
	}
	maps.Copy(claims, u)
	return claims, nil
}

type mockProvider struct {
	*mockoidc.MockOIDC
	settings api.SSO
	browser  http.RoundTripper
}

func startMockProvider(t *testing.T) mockProvider {
	certified := httptest.NewTLSServer(nil)
	certified.Close()
	m, err := mockoidc.NewServer(nil)
	must(t, err)
	must(t, m.Start(tls.NewListener(listen(t, "tcp", "127.0.0.1:0"), certified.TLS), certified.TLS.Clone()))
	t.Cleanup(func() { m.Server.Close() })
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certified.Certificate().Raw})
	settings := api.SSO{Issuer: m.Issuer(), ClientID: m.ClientID, ClientSecret: &m.ClientSecret, CA: string(ca), Roles: testRoles}
	return mockProvider{m, settings, certified.Client().Transport}
}

// approve takes a login up to the return from the provider.
func (m mockProvider) approve(s *ssoSite, user mockUser) (back string, browser http.Header) {
	s.t.Helper()
	prompt, browser := s.begin()
	return m.visit(s, prompt.URL, user), browser
}

// visit logs a user in at the provider's page, and returns the address to which that sends the browser.
func (m mockProvider) visit(s *ssoSite, page string, user mockoidc.User) (back string) {
	s.t.Helper()
	m.QueueUser(user)
	request, err := http.NewRequest(http.MethodGet, page, nil)
	must(s.t, err)
	response, err := m.browser.RoundTrip(request)
	must(s.t, err)
	response.Body.Close()
	return response.Header.Get("Location")
}

func (m mockProvider) logIn(s *ssoSite, user mockUser, failure string) (session http.Header) {
	s.t.Helper()
	back, browser := m.approve(s, user)
	return s.comeBack(back, browser, failure)
}

func TestSSOChecksTheIDToken(t *testing.T) {
	s, m := newSSOSite(t), startMockProvider(t)
	s.set(m.settings)
	s.wantAnna(m.logIn(s, nil, ""))
	s.wantAnna(m.logIn(s, mockUser{"groups": nil}, ""))
	for failure, user := range map[string]mockUser{
		"token is expired":   {"exp": time.Now().Add(-time.Minute).Unix()},
		"expected audience":  {"aud": "wiki"},
		"another client":     {"aud": []string{m.ClientID, "wiki"}, "azp": "wiki"},
		"different provider": {"iss": m.Issuer() + "/other"},
		"another login":      {"nonce": ""},
		"no subject":         {"sub": ""},
		"another user":       {"sub": "18", "groups": nil},
		"groups has a role":  {"groups": []string{"IT", "sales"}},
	} {
		m.logIn(s, user, failure)
	}
	m.settings.GroupsClaim = "realm.roles"
	s.set(m.settings)
	s.wantAnna(m.logIn(s, mockUser{"groups": "root", "realm": map[string]any{"roles": []any{1, "it"}}}, ""))

	m.settings.ClientSecret = new("mistyped")
	s.set(m.settings)
	if m.logIn(s, nil, "invalid_client"); strings.Contains(s.lastFailure.Load().(string), "mistyped") {
		t.Errorf("the audit log has the secret: %v", s.lastFailure.Load())
	}
}

func TestSSOLoginBelongsToOneBrowser(t *testing.T) {
	s, m := newSSOSite(t), startMockProvider(t)
	s.set(m.settings)
	back, browser := m.approve(s, nil)
	s.comeBack(back, nil, "another browser")
	_, other := s.begin()
	s.comeBack(back, other, "another login")
	prompt, other := s.begin()
	s.comeBack(back, browser, "")
	s.comeBack(back, browser, "already used")
	s.comeBack(strings.Replace(back, s.stateOf(back), s.stateOf(prompt.URL), 1), other, "invalid_grant")
	back, browser = m.approve(s, nil)
	s.comeBack(back+"&iss=other", browser, "another issuer")
}

func TestSSOSessionsEndWithTheirSettings(t *testing.T) {
	s, m := newSSOSite(t), startMockProvider(t)
	s.set(m.settings)
	session := m.logIn(s, nil, "")
	back, browser := m.approve(s, nil)
	m.settings.ClientSecret = nil
	s.set(m.settings)
	s.wantAnna(session)
	for _, m.settings.Roles = range [][]api.GroupRole{testRoles[1:], testRoles} {
		s.set(m.settings)
		s.want(http.StatusUnauthorized, "GET /v1/vms", "", session)
	}
	s.comeBack(back, browser, "has expired")
	session = m.logIn(s, nil, "")
	must(t, s.DisableSSO())
	s.want(http.StatusUnauthorized, "GET /v1/vms", "", session)
}

func TestLoginsWithoutTheProvider(t *testing.T) {
	s, m := newSSOSite(t), startMockProvider(t)
	s.set(m.settings)
	session := m.logIn(s, nil, "")
	must(t, m.Server.Close())
	s.wantAnna(session)
	m.settings.Roles = testRoles[1:]
	s.set(m.settings)
	for range maxLoginAttempts + 1 {
		s.want(http.StatusBadGateway, "POST /sso/begin", "", nil)
	}
	_, err := s.SetAccount(api.Account{Name: "bert", User: true, Secret: testPassword})
	must(t, err)
	s.want(http.StatusOK, "POST /session", `{"name": "bert", "secret": "`+testPassword+`"}`, nil)
	s.want(http.StatusOK, "GET /v1/accounts", "", s.session())
}

func TestSSOSettingsAreChecked(t *testing.T) {
	k, m := newTestNode(t, "a"), startMockProvider(t)
	for want, change := range map[string]func(*api.SSO){
		"https://":          func(s *api.SSO) { s.Issuer = strings.Replace(s.Issuer, "https", "http", 1) },
		"did not match":     func(s *api.SSO) { s.Issuer += "/" },
		"unknown authority": func(s *api.SSO) { s.CA = "" },
		"no certificate":    func(s *api.SSO) { s.CA = "text" },
		"nobody could":      func(s *api.SSO) { s.Roles = nil },
		"needs a group":     func(s *api.SSO) { s.Roles = []api.GroupRole{{Role: api.Look}} },
		"one line":          func(s *api.SSO) { s.ClientSecret = new("a\nb") },
		"the device flow":   func(s *api.SSO) { s.DeviceFlow = true },
	} {
		settings := m.settings
		change(&settings)
		if _, err := k.SetSSO(t.Context(), settings); !strings.Contains(fmt.Sprint(err), want) || !k.isCurrentSSO("") {
			t.Errorf("%v, want %q", err, want)
		}
	}
	if moved := (ssoSettings{}).changedTo(m.settings).changedTo(api.SSO{Issuer: "other", ClientID: m.ClientID}); moved.Provider.ClientSecret != "" {
		t.Error("another provider would receive the secret")
	}
}

func TestPendingLoginsAreLimitedAndExpire(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var pending pendingLogins
		for i := range maxPendingPerSource + 1 {
			if _, ok := pending.add(pendingLogin{}); ok != (i < maxPendingPerSource) {
				t.Errorf("login %d: %v", i, ok)
			}
		}
		secret, _ := pending.add(pendingLogin{code: new(sso.CodeLogin), source: sourceOf(netip.IPv6Loopback())})
		for _, want := range []bool{true, false} {
			if time.Sleep(ssoLoginLifetime); (pending.get(secret).code != nil) != want {
				t.Errorf("the login is valid: %v", !want)
			}
		}
	})
}

func FuzzSSOUserName(f *testing.F) {
	f.Add("root logged in\n\x1b[2J")
	f.Add(strings.Repeat("ä", 99))
	f.Fuzz(func(t *testing.T, chosen string) {
		name, namesake := ssoUserName("i", sso.Identity{Subject: "1", Name: chosen}), ssoUserName("i", sso.Identity{Subject: "2", Name: chosen})
		if name == namesake || accountNamePattern.MatchString(name) || len([]rune(name)) > 64 || strings.ContainsAny(name, " \n\x1b") {
			t.Errorf("%q and %q", name, namesake)
		}
	})
}
