package web

import (
	"bytes"
	"compress/gzip"
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/task"
)

// contentSecurityPolicy allows no inline scripts. It allows inline styles, which the terminal
// emulator for serial consoles needs.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// Error codes that only the HTTPS API returns, not the agent's socket.
const (
	codeUnauthorized api.Code = "unauthorized"
	codeCodeRequired api.Code = "code-required"
	codeForbidden             = api.Forbidden
)

// anonymousTimeout limits the total duration of an unauthenticated request.
const anonymousTimeout = time.Minute

func (s *Server) handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("/", serveStatic)
	mux.HandleFunc("GET /openapi.json", func(w http.ResponseWriter, _ *http.Request) {
		document, _ := api.OpenAPI() // cannot fail; a test of package api generates the same document
		writeJSON(w, http.StatusOK, json.RawMessage(document))
	})
	mux.HandleFunc("POST /session", s.logIn)
	mux.HandleFunc("GET /session", func(w http.ResponseWriter, r *http.Request) {
		if who, ok := s.Authenticate(secretOf(r)); ok {
			writeJSON(w, http.StatusOK, who)
		} else {
			writeJSON(w, http.StatusOK, nil)
		}
	})
	mux.HandleFunc("DELETE /session", func(w http.ResponseWriter, r *http.Request) {
		s.EndSession(secretOf(r))
		http.SetCookie(w, sessionCookie(r, "", -1))
		writeJSON(w, http.StatusOK, nil)
	})
	mux.HandleFunc("GET /session/methods", s.showLoginMethods)
	mux.HandleFunc("POST "+ssoPrefix+"begin", s.beginSSO)
	mux.HandleFunc("POST "+ssoPrefix+"poll", s.pollDeviceLogin)
	mux.HandleFunc("GET "+SSOCallbackPath, s.finishCodeLogin)
	mux.Handle("GET /lines/{vm}/serial", s.requireRole(api.Operate, s.serveGuestConsole))
	mux.Handle("GET /lines/{vm}/screen", s.requireRole(api.Operate, s.serveGuestConsole))
	mux.Handle("GET /session/totp", s.requireRole(api.Look, s.showOwnFactor))
	mux.Handle("GET /session/totp/key", s.requireRole(api.Look, s.offerTOTPKey))
	mux.Handle("POST /session/totp", s.requireRole(api.Look, s.enrolOwnFactor))
	mux.Handle("POST /session/password", s.requireRole(api.Look, s.changeOwnPassword))
	mux.Handle("POST /drills/{vm}", s.requireRole(api.Administer, s.runDrill))
	mux.Handle("GET /support-archive", s.requireRole(api.Administer, s.serveSupportArchive))
	var calls namedCalls
	mux.Handle("DELETE /calls/{name}", s.requireRole(api.Operate, calls.cancel))
	for _, route := range api.Routes() {
		serve := s.proxyToAgent
		if route.ChangesState() { // a stream of events or logs must end with its page
			serve = calls.outlastPage(serve)
		}
		mux.Handle(route.Pattern, s.requireRole(route.Role, serve))
	}
	mux.HandleFunc("/v1/", func(w http.ResponseWriter, r *http.Request) {
		writeError(w, http.StatusNotFound, api.UnknownCallError(r))
	})
	protected := s.sameOrigin(mux)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for name, value := range map[string]string{
			"Content-Security-Policy": contentSecurityPolicy, "X-Content-Type-Options": "nosniff",
			"Referrer-Policy": "same-origin", "Cache-Control": "no-store",
			"Cross-Origin-Resource-Policy": "same-origin", "Cross-Origin-Opener-Policy": "same-origin",
			"X-Accel-Buffering": "no", // without this header, an nginx proxy would buffer streamed responses
		} {
			w.Header().Set(name, value)
		}
		setDeadline(w, time.Now().Add(anonymousTimeout))
		protected.ServeHTTP(w, r)
	})
}

func setDeadline(w http.ResponseWriter, end time.Time) {
	c := http.NewResponseController(w)
	_, _ = c.SetReadDeadline(end), c.SetWriteDeadline(end) // fails only on a closed connection
}

func writeJSON(w http.ResponseWriter, status int, value any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(value) // a write error cannot be reported to the client
}

func writeError(w http.ResponseWriter, status int, err *api.Error) {
	writeJSON(w, status, map[string]*api.Error{"error": err})
}

// sessionCookie returns the session cookie. Its name includes the port, because browsers share
// cookies across ports. Several nodes that are reached through tunnels on localhost would otherwise
// overwrite each other's cookie.
func sessionCookie(r *http.Request, secret string, seconds int) *http.Cookie {
	_, port, _ := net.SplitHostPort(r.Host)
	return &http.Cookie{Name: "__Host-vmctl" + port, Value: secret, Path: "/", MaxAge: seconds, Secure: true, HttpOnly: true, SameSite: http.SameSiteStrictMode}
}

func secretOf(r *http.Request) string {
	if kind, token, _ := strings.Cut(r.Header.Get("Authorization"), " "); strings.EqualFold(kind, "Bearer") {
		return strings.TrimSpace(token)
	}
	if c, err := r.Cookie(sessionCookie(r, "", 0).Name); err == nil {
		return c.Value
	}
	return ""
}

func (s *Server) logIn(w http.ResponseWriter, r *http.Request) {
	var in struct{ Name, Secret, Code string }
	if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 4096)).Decode(&in); err != nil {
		writeError(w, http.StatusBadRequest, api.Errorf(api.Usage, "read the request: %v", err))
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), anonymousTimeout/2)
	defer cancel()
	switch secret, err := s.LogIn(ctx, clientAddrOf(r), in.Name, in.Secret, in.Code); {
	case errors.Is(err, ErrCodeRequired):
		writeError(w, http.StatusUnauthorized, api.Errorf(codeCodeRequired, "%v", err))
	case errors.Is(err, ErrTooManyAttempts):
		s.loginFailed(r, in.Name, err)
		w.Header().Set("Retry-After", fmt.Sprint(LockoutPeriod.Seconds()))
		writeError(w, http.StatusTooManyRequests, api.Errorf(codeUnauthorized, "%v", err))
	case err != nil:
		s.loginFailed(r, in.Name, err)
		writeError(w, http.StatusUnauthorized, api.Errorf(codeUnauthorized, "%v", err))
	default:
		http.SetCookie(w, sessionCookie(r, secret, int(SessionLifetime.Seconds())))
		who, _ := s.Authenticate(secret)
		writeJSON(w, http.StatusOK, who)
	}
}

// requireRole returns a handler that calls serve only for principals with the role. It cancels the
// request when the session or token becomes invalid.
func (s *Server) requireRole(role api.AccountRole, serve func(http.ResponseWriter, *http.Request, Principal)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		secret := secretOf(r)
		who, ok := s.Authenticate(secret)
		if !ok {
			s.denied(r, "", "it has no valid session or token")
			w.Header().Set("WWW-Authenticate", "Bearer")
			writeError(w, http.StatusUnauthorized,
				api.Errorf(codeUnauthorized, "log in, or provide a valid token").WithHint("`vmctl console token NAME` creates one."))
			return
		}
		if !isPageOf(who, r) {
			writeError(w, http.StatusUnauthorized, api.Errorf(codeUnauthorized, "another user has logged in with this browser; reload the page"))
			return
		}
		if !who.Role.May(role) {
			s.denied(r, who.Name, "it needs the role "+RoleDisplayName(role))
			writeError(w, http.StatusForbidden, api.Errorf(codeForbidden, "%s has the role %s, but this call needs the role %s",
				who.Name, RoleDisplayName(who.Role), RoleDisplayName(role)))
			return
		}
		r = withCaller(who, r)
		setDeadline(w, time.Time{})
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		defer task.Start(ctx, func(ctx context.Context) {
			task.Every(ctx, 2*time.Second, func() {
				if _, ok := s.Authenticate(secret); !ok {
					cancel()
				}
			})
		})()
		serve(w, r.WithContext(ctx), who)
	}
}

// userHeader has the role and the name, as a URL query, for which a page was drawn. All tabs of a browser share the
// session cookie, so a login in one tab would otherwise inherit what the others show.
const userHeader = "Vmctl-User"

func isPageOf(who Principal, r *http.Request) bool {
	header := r.Header.Get(userHeader)
	page, _ := url.ParseQuery(header) // a malformed header matches nobody
	return header == "" || who == Principal{page.Get("name"), api.AccountRole(page.Get("role"))}
}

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

func (s *Server) refuse(w http.ResponseWriter, r *http.Request, user, reason string) {
	s.denied(r, user, reason)
	writeError(w, http.StatusForbidden, api.Errorf(codeForbidden, "%s", reason))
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
		s.refuse(w, r, "", "the call comes from a page of another site")
	}))
	return protection.Handler(next)
}

// withCaller returns r with who in its context, so that the agent's audit trail names that user or
// token as the caller.
func withCaller(who Principal, r *http.Request) *http.Request {
	return r.WithContext(api.WithCaller(r.Context(), api.Caller{User: who.Name, Address: r.RemoteAddr, Role: who.Role}))
}

//go:embed pages
var pages embed.FS

// contentTypes replaces the host's MIME table, which may be wrong or incomplete. Browsers refuse to
// run a JavaScript module that is served with the wrong type.
var contentTypes = map[string]string{
	".html": "text/html; charset=utf-8", ".css": "text/css; charset=utf-8", ".svg": "image/svg+xml",
	".js": "text/javascript; charset=utf-8", ".mjs": "text/javascript; charset=utf-8",
}

// serveStatic serves an embedded file. Vendored libraries are embedded gzip-compressed.
func serveStatic(w http.ResponseWriter, r *http.Request) {
	name := path.Join("pages", r.URL.Path)
	if r.URL.Path == "/" {
		name = "pages/index.html"
	}
	content, err := pages.ReadFile(name)
	compressed := err != nil
	if compressed {
		content, err = pages.ReadFile(name + ".gz")
	}
	contentType, known := contentTypes[path.Ext(name)]
	if err != nil || !known || r.Method != http.MethodGet && r.Method != http.MethodHead {
		http.NotFound(w, r)
		return
	}
	w.Header().Set("Content-Type", contentType)
	var body io.Reader = bytes.NewReader(content)
	if compressed && strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		w.Header().Set("Content-Encoding", "gzip")
	} else if compressed {
		if body, err = gzip.NewReader(body); err != nil {
			http.Error(w, "unpack "+name+": "+err.Error(), http.StatusInternalServerError)
			return
		}
	}
	_, _ = io.Copy(w, body) // a write error cannot be reported to the client
}
