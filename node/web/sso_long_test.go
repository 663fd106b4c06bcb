//go:build long

package web

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/web/ssotest"
)

func TestSSOWithGlewlwyd(t *testing.T) {
	for _, method := range []string{"client_secret_basic", "client_secret_post"} {
		t.Run(method, func(t *testing.T) {
			s := newSSOSite(t)
			provider := ssotest.Start(t, listen(t, "tcp", "127.0.0.1:0"), method, s.url+SSOCallbackPath)
			settings := api.SSO{Issuer: provider.Issuer, ClientID: ssotest.ClientID, ClientSecret: new(ssotest.ClientSecret), CA: provider.CA, Roles: testRoles}
			s.set(settings)
			prompt, browser := s.begin()
			back := provider.Approve(prompt.URL)
			session := s.comeBack(back, browser, "")
			s.confirmSSOSessions(t.Context())
			s.wantAnna(session)
			s.comeBack(back, browser, "already used")

			// Neither a used code nor that of another login is accepted under a new state.
			other, _ := s.begin()
			for _, foreign := range []string{back, provider.Approve(other.URL)} {
				prompt, browser = s.begin()
				s.comeBack(strings.Replace(foreign, s.stateOf(foreign), s.stateOf(prompt.URL), 1), browser, "redeem the authorization code")
			}

			settings.DeviceFlow = true
			s.set(settings)
			prompt, browser = s.begin()
			poll := func() http.Header {
				time.Sleep(2 * time.Second) // as the page does
				_, header := s.want(http.StatusOK, "POST /sso/poll", "", browser)
				return cookieOf(header)
			}
			if poll() != nil || prompt.UserCode == "" {
				t.Fatalf("a session without a confirmation of %+v", prompt)
			}
			provider.Approve(prompt.URL)
			s.want(http.StatusUnauthorized, "POST /sso/poll", "", nil)
			session = poll()
			s.confirmSSOSessions(t.Context())
			s.wantAnna(session)
			s.want(http.StatusUnauthorized, "POST /sso/poll", "", browser)

			provider.RemoveAnnasGroups()
			s.confirmSSOSessions(t.Context())
			s.want(http.StatusUnauthorized, "GET /v1/vms", "", session)
		})
	}
}
