package web

import (
	"net/http"
	"slices"
	"strings"

	"vmctl/node/api"
)

// Auditor records what the console refuses. The agent records the calls that reach its socket.
type Auditor interface {
	Denied(r *http.Request, user, reason string)
	LoginFailed(r *http.Request, user, reason string)
}

func (s *Server) denied(r *http.Request, user, reason string) {
	if s.Audit != nil {
		s.Audit.Denied(r, user, reason)
	}
}

// loginFailed names the account only if it exists: a wrong name may be a password.
func (s *Server) loginFailed(r *http.Request, name string, err error) {
	if s.Audit == nil {
		return
	}
	accounts, _ := s.Accounts() // without them no name is known
	if name = strings.ToLower(strings.TrimSpace(name)); !slices.ContainsFunc(accounts, func(a api.Account) bool { return a.Name == name }) {
		name = ""
	}
	s.Audit.LoginFailed(r, name, err.Error())
}

// sameOrigin refuses the calls that a page of another site has a browser make.
func (s *Server) sameOrigin(next http.Handler) http.Handler {
	protection := http.NewCrossOriginProtection()
	protection.SetDenyHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		const reason = "the call comes from a page of another site"
		s.denied(r, "", reason)
		refuse(w, http.StatusForbidden, api.Errorf(forbidden, reason))
	}))
	return protection.Handler(next)
}

// as returns the request with a context in which calls to the agent are made in the person's name.
func as(who Person, r *http.Request) *http.Request {
	return r.WithContext(api.WithCaller(r.Context(), api.Caller{User: who.Name, Address: r.RemoteAddr}))
}
