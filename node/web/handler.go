package web

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/api/openapi"
	"vmctl/node/task"
)

// contentSecurityPolicy allows inline styles, which the terminal needs, but no inline scripts.
const policy = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// Error codes that only the HTTPS API returns, not the agent's socket.
const (
	unknown   api.Code = "unauthorized"
	forbidden api.Code = "forbidden"
)

// anonymousTimeout limits the total duration of an unauthenticated request.
const strangerBound = time.Minute

func (s *Server) handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("/", page)
	mux.HandleFunc("GET /openapi.json", func(w http.ResponseWriter, _ *http.Request) {
		document, _ := openapi.Document() // a test proves that it cannot fail
		answer(w, http.StatusOK, json.RawMessage(document))
	})
	mux.HandleFunc("POST /session", s.logIn)
	mux.HandleFunc("GET /session", func(w http.ResponseWriter, r *http.Request) {
		if who, ok := s.Who(secretOf(r)); ok {
			answer(w, http.StatusOK, who)
		} else {
			answer(w, http.StatusOK, nil)
		}
	})
	mux.HandleFunc("DELETE /session", func(w http.ResponseWriter, r *http.Request) {
		s.End(secretOf(r))
		http.SetCookie(w, cookie(r, "", -1))
		answer(w, http.StatusOK, nil)
	})
	mux.Handle("GET /lines/{vm}/serial", s.only(api.Operate, s.line))
	mux.Handle("GET /lines/{vm}/screen", s.only(api.Operate, s.line))
	for _, call := range openapi.Calls() {
		mux.Handle(call.Pattern, s.only(call.Role, s.passOn))
	}
	mux.HandleFunc("/v1/", func(w http.ResponseWriter, r *http.Request) {
		refuse(w, http.StatusNotFound, api.Errorf(api.NotFound, "unknown API call: %s %s", r.Method, r.URL.Path))
	})
	own := s.sameOrigin(mux)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for name, value := range map[string]string{
			"Content-Security-Policy": policy, "X-Content-Type-Options": "nosniff", "Referrer-Policy": "same-origin", "Cache-Control": "no-store",
			"Cross-Origin-Resource-Policy": "same-origin", "Cross-Origin-Opener-Policy": "same-origin",
			"X-Accel-Buffering": "no", // or nginx would buffer streams
		} {
			w.Header().Set(name, value)
		}
		until(w, time.Now().Add(strangerBound))
		own.ServeHTTP(w, r)
	})
}

func until(w http.ResponseWriter, end time.Time) {
	c := http.NewResponseController(w)
	_, _ = c.SetReadDeadline(end), c.SetWriteDeadline(end) // fails only on a closed connection
}

func answer(w http.ResponseWriter, status int, value any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(value) // a write error cannot be reported to the client
}

func refuse(w http.ResponseWriter, status int, err *api.Error) {
	answer(w, status, map[string]*api.Error{"error": err})
}

// sessionCookie returns the session cookie. Its name includes the port, because browsers share
// cookies across ports and tunnels can reach many hosts under one name.
func cookie(r *http.Request, secret string, seconds int) *http.Cookie {
	_, port, _ := net.SplitHostPort(r.Host)
	return &http.Cookie{Name: "__Host-vmctl" + port, Value: secret, Path: "/", MaxAge: seconds, Secure: true, HttpOnly: true, SameSite: http.SameSiteStrictMode}
}

func secretOf(r *http.Request) string {
	if kind, token, _ := strings.Cut(r.Header.Get("Authorization"), " "); strings.EqualFold(kind, "Bearer") {
		return strings.TrimSpace(token)
	}
	if c, err := r.Cookie(cookie(r, "", 0).Name); err == nil {
		return c.Value
	}
	return ""
}

func (s *Server) logIn(w http.ResponseWriter, r *http.Request) {
	var in struct{ Name, Secret string }
	if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 4096)).Decode(&in); err != nil {
		refuse(w, http.StatusBadRequest, api.Errorf(api.Usage, "read the request: %v", err))
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), strangerBound/2)
	defer cancel()
	from, _ := netip.ParseAddrPort(r.RemoteAddr)
	switch secret, err := s.LogIn(ctx, from.Addr(), in.Name, in.Secret); {
	case errors.Is(err, ErrTooMany):
		s.loginFailed(r, in.Name, err)
		w.Header().Set("Retry-After", fmt.Sprint(Lockout.Seconds()))
		refuse(w, http.StatusTooManyRequests, api.Errorf(unknown, "%v", err))
	case err != nil:
		s.loginFailed(r, in.Name, err)
		refuse(w, http.StatusUnauthorized, api.Errorf(unknown, "%v", err))
	default:
		http.SetCookie(w, cookie(r, secret, int(SessionLife.Seconds())))
		who, _ := s.Who(secret)
		answer(w, http.StatusOK, who)
	}
}

// requireRole returns a handler that calls serve only for principals with the role. It cancels the
// request when the session or token becomes invalid.
func (s *Server) only(role api.Role, serve func(http.ResponseWriter, *http.Request, Person)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		secret := secretOf(r)
		who, ok := s.Who(secret)
		if !ok {
			s.denied(r, "", "it has no valid session or token")
			w.Header().Set("WWW-Authenticate", "Bearer")
			refuse(w, http.StatusUnauthorized, api.Errorf(unknown, "log in, or give a token that is valid").WithHint("`vmctl console token NAME` makes one."))
			return
		}
		if !who.Role.May(role) {
			s.denied(r, who.Name, "it needs the role "+string(role))
			refuse(w, http.StatusForbidden, api.Errorf(forbidden, "%s may %s, and this needs the role %s", who.Name, who.Role, role))
			return
		}
		r = as(who, r)
		until(w, time.Time{})
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		defer task.Start(ctx, func(ctx context.Context) {
			task.Every(ctx, 2*time.Second, func() {
				if _, ok := s.Who(secret); !ok {
					cancel()
				}
			})
		})()
		serve(w, r.WithContext(ctx), who)
	}
}
