package web

import (
	"net/http"
	"slices"
	"strings"

	"vmctl/node/api"
)

// DeniedRequestAuditor records the requests that the web console rejects. The calls that the
// console forwards to the agent's socket are audited there.
type DeniedRequestAuditor interface {
	// RecordDeniedCall records a refused call. user is empty if the client is not authenticated.
	RecordDeniedCall(r *http.Request, user, reason string)
	// RecordFailedLogin records a failed login. user is empty unless the account exists.
	RecordFailedLogin(r *http.Request, user, reason string)
}

func (s *Server) denied(r *http.Request, user, reason string) {
	if s.Audit != nil {
		s.Audit.RecordDeniedCall(r, user, reason)
	}
}

// loginFailed records a failed login. It includes the name only if that account exists, because an
// unknown name may be a mistyped password.
func (s *Server) loginFailed(r *http.Request, name string, err error) {
	if s.Audit == nil {
		return
	}
	accounts, _ := s.Accounts() // on error, the name is omitted
	if name = strings.ToLower(strings.TrimSpace(name)); !slices.ContainsFunc(accounts, func(a api.Account) bool { return a.Name == name }) {
		name = ""
	}
	s.Audit.RecordFailedLogin(r, name, err.Error())
}

// sameOrigin rejects cross-origin browser requests, as protection against CSRF.
func (s *Server) sameOrigin(next http.Handler) http.Handler {
	protection := http.NewCrossOriginProtection()
	protection.SetDenyHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		const reason = "the call comes from a page of another site"
		s.denied(r, "", reason)
		writeError(w, http.StatusForbidden, api.Errorf(codeForbidden, reason))
	}))
	return protection.Handler(next)
}

// withCaller returns r with who in its context, so that the agent's audit trail names that user or
// token as the caller.
func withCaller(who Principal, r *http.Request) *http.Request {
	return r.WithContext(api.WithCaller(r.Context(), api.Caller{User: who.Name, Address: r.RemoteAddr}))
}
