package web

import (
	"net/http"
	"testing"

	"github.com/oauth2-proxy/mockoidc"
)

func TestSSOSessionFollowsTheProvider(t *testing.T) {
	failWith := func(status int, code string) func(mockProvider, mockUser) {
		return func(m mockProvider, _ mockUser) { m.QueueError(&mockoidc.ServerError{Code: status, Error: code}) }
	}
	for name, c := range map[string]struct {
		change func(mockProvider, mockUser)
		want   int
	}{
		"nothing changes":     {func(mockProvider, mockUser) {}, http.StatusOK},
		"disabled":            {failWith(http.StatusBadRequest, "invalid_grant"), http.StatusUnauthorized},
		"demoted":             {func(_ mockProvider, anna mockUser) { anna["groups"] = "staff" }, http.StatusUnauthorized},
		"another user":        {func(_ mockProvider, anna mockUser) { anna["sub"] = "18" }, http.StatusUnauthorized},
		"no refresh allowed":  {failWith(http.StatusBadRequest, "unauthorized_client"), http.StatusOK},
		"the provider fails":  {failWith(http.StatusServiceUnavailable, ""), http.StatusOK},
		"a proxy refuses":     {failWith(http.StatusForbidden, ""), http.StatusOK},
		"the provider is off": {func(m mockProvider, _ mockUser) { m.Server.Close() }, http.StatusOK},
		"no refresh allowed, and disabled": {func(m mockProvider, anna mockUser) {
			failWith(http.StatusBadRequest, "unauthorized_client")(m, anna)
			failWith(http.StatusUnauthorized, "invalid_token")(m, anna)
		}, http.StatusUnauthorized},
	} {
		t.Run(name, func(t *testing.T) {
			s, m := newSSOSite(t), startMockProvider(t)
			s.set(m.settings)
			anna := mockUser{}
			session, local := m.logIn(s, anna, ""), s.session()
			s.confirmSSOSessions(t.Context())
			s.wantAnna(session)

			c.change(m, anna)
			s.confirmSSOSessions(t.Context())
			s.want(c.want, "GET /v1/vms", "", session)
			s.want(http.StatusOK, "GET /v1/vms", "", local)
		})
	}
}
