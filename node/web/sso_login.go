package web

import (
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"regexp"

	"vmctl/node/api"
	"vmctl/node/web/sso"
)

const (
	// ssoPrefix begins the paths of the requests that wait for the provider.
	ssoPrefix = "/sso/"
	// SSOCallbackPath is the path of each host's redirect URI.
	SSOCallbackPath = ssoPrefix + "callback"

	maxHostBytes = 260 // a DNS name and a port
)

var (
	errSSOExpired = errors.New("the login has expired, was already used, or began in another browser")
	errSSONoRole  = errors.New("none of the user's groups has a role")
)

// pendingLoginCookie binds a login to the browser that began it. A Strict cookie would not be sent on the return from the provider.
func pendingLoginCookie(r *http.Request, secret string) *http.Cookie {
	c := sessionCookie(r, secret, int(ssoLoginLifetime.Seconds()))
	c.Name, c.SameSite = c.Name+"-sso", http.SameSiteLaxMode
	return c
}

func pendingSecretOf(r *http.Request) string {
	if c, err := r.Cookie(pendingLoginCookie(r, "").Name); err == nil {
		return c.Value
	}
	return ""
}

func clientAddrOf(r *http.Request) netip.Addr {
	from, _ := netip.ParseAddrPort(r.RemoteAddr)
	return from.Addr()
}

func (s *Server) showLoginMethods(w http.ResponseWriter, _ *http.Request) {
	settings, _ := s.loadSSO() // on error, the page offers only the password
	writeJSON(w, http.StatusOK, map[string]bool{"sso": settings.Revision != ""})
}

// ssoPrompt tells the browser where the user logs in.
type ssoPrompt struct {
	URL      string `json:"url"`
	UserCode string `json:"user_code,omitempty"` // only in the device flow
}

func (s *Server) beginSSO(w http.ResponseWriter, r *http.Request) {
	s.pending.end(pendingSecretOf(r))
	login, prompt, err := s.newSSOLogin(r)
	if err != nil {
		writeError(w, http.StatusBadGateway, s.ssoFailed(r, "", err))
		return
	}
	secret, ok := s.pending.add(login)
	if !ok {
		writeError(w, http.StatusTooManyRequests, api.Errorf(codeUnauthorized, "too many logins are unfinished: try again in ten minutes"))
		return
	}
	http.SetCookie(w, pendingLoginCookie(r, secret))
	writeJSON(w, http.StatusOK, prompt)
}

func (s *Server) newSSOLogin(r *http.Request) (login pendingLogin, prompt ssoPrompt, err error) {
	login.source = sourceOf(clientAddrOf(r))
	switch login.settings, err = s.loadSSO(); {
	case err != nil:
		return login, prompt, err
	case login.settings.Revision == "":
		return login, prompt, errors.New("it is off")
	case len(r.Host) > maxHostBytes:
		return login, prompt, errors.New("the Host header is too long")
	}
	provider, err := s.discover(r.Context(), login.settings)
	if err != nil {
		return login, prompt, err
	}
	if !login.settings.Provider.DeviceFlow {
		login.code = provider.BeginCodeLogin("https://" + r.Host + SSOCallbackPath) // the provider accepts only registered hosts
		return login, ssoPrompt{URL: login.code.URL()}, nil
	}
	if login.device, err = provider.BeginDeviceLogin(r.Context()); err != nil {
		return login, prompt, err
	}
	return login, ssoPrompt{URL: login.device.URL, UserCode: login.device.UserCode}, nil
}

// finishCodeLogin serves the browser's return from the provider.
func (s *Server) finishCodeLogin(w http.ResponseWriter, r *http.Request) {
	secret, page := pendingSecretOf(r), "/#/"
	login, user, who, err := s.pending.get(secret), sso.Identity{}, Principal{}, errSSOExpired
	if login.code != nil && s.pending.end(secret) {
		user, err = login.code.Finish(r.Context(), r.URL.Query())
		isRetried := s.retryCodeLogin(w, r, login, err)
		if isRetried {
			return
		}
	}
	if err == nil {
		who, err = s.startSSOSession(w, r, login.settings, user)
	}
	if err != nil {
		page = "/#" + string(s.ssoFailed(r, who.Name, err).Code)
	}
	http.Redirect(w, r, page, http.StatusSeeOther)
}

// retryCodeLogin sends the browser back to the provider if another request can avoid err, and reports whether it has.
func (s *Server) retryCodeLogin(w http.ResponseWriter, r *http.Request, login pendingLogin, err error) bool {
	login.code = login.code.Retry(err)
	if login.code == nil {
		return false
	}

	secret, ok := s.pending.add(login)
	if !ok {
		return false
	}

	http.SetCookie(w, pendingLoginCookie(r, secret))
	http.Redirect(w, r, login.code.URL(), http.StatusSeeOther)
	return true
}

// pollDeviceLogin answers with the principal once the user has confirmed the code, and with null before.
func (s *Server) pollDeviceLogin(w http.ResponseWriter, r *http.Request) {
	secret := pendingSecretOf(r)
	login, user, who, err := s.pending.get(secret), sso.Identity{}, Principal{}, errSSOExpired
	if login.device != nil {
		user, err = login.device.Poll(r.Context())
	}
	switch {
	case errors.Is(err, sso.ErrPending):
		writeJSON(w, http.StatusOK, nil)
		return
	case !s.pending.end(secret):
		err = errSSOExpired
	case err == nil:
		who, err = s.startSSOSession(w, r, login.settings, user)
	}
	if err != nil {
		writeError(w, http.StatusUnauthorized, s.ssoFailed(r, who.Name, err))
		return
	}
	writeJSON(w, http.StatusOK, who)
}

// startSSOSession sets the session cookie. It returns the user's name even if it fails.
func (s *Server) startSSOSession(w http.ResponseWriter, r *http.Request, settings ssoSettings, user sso.Identity) (Principal, error) {
	who := Principal{ssoUserName(settings.Provider.Issuer, user), settings.roleOf(user.Groups)}
	if !s.isCurrentSSO(settings.Revision) {
		return who, errSSOExpired
	}
	if who.Role == "" {
		return who, noRoleError(settings.Provider.GroupsClaim, user)
	}
	s.record("login", fmt.Sprintf("%s logged in from %s with the role %s, as the subject %.255q of %s",
		who.Name, clientAddrOf(r), RoleDisplayName(who.Role), user.Subject, settings.Provider.Issuer))
	secret := s.startSession(session{Principal: who, kind: ssoSession, basis: settings.Revision, grant: user.Grant}, SessionLifetime)
	http.SetCookie(w, sessionCookie(r, secret, int(SessionLifetime.Seconds())))
	return who, nil
}

// noRoleError tells the admin why the claim has given the user no role.
func noRoleError(claim string, user sso.Identity) error {
	switch {
	case len(user.Unverified) > 0:
		return fmt.Errorf("%w: the provider has not verified the %s %q; verify it there or, if the provider verifies nothing "+
			"and its users cannot edit that claim, run `vmctl console sso --trust-addresses`", errSSONoRole, claim, user.Unverified)
	case len(user.Groups) == 0:
		return fmt.Errorf("%w: the claim %s is missing or empty; have the provider send it, or choose another with --groups-claim", errSSONoRole, claim)
	}
	return fmt.Errorf("%w: the claim %s has %q", errSSONoRole, claim, user.Groups)
}

var unsafeInName = regexp.MustCompile(`[^\pL\pN._@-]+`)

// ssoUserName returns a name that no local user can have. Its suffix tells apart users who have chosen the same name at the provider.
func ssoUserName(issuer string, user sso.Identity) string {
	return fmt.Sprintf("sso/%.48s/%.10s", unsafeInName.ReplaceAllString(user.Name, "_"), hashSecret(issuer+"\x00"+user.Subject))
}

// ssoFailed records why a login has failed, and returns as much as an anonymous client may know. The page has a text for each code.
func (s *Server) ssoFailed(r *http.Request, user string, err error) *api.Error {
	if s.Audit != nil {
		s.Audit.RecordFailedLogin(r, user, "single sign-on: "+oneLine(err.Error()))
	}
	switch {
	case errors.Is(err, errSSOExpired):
		return api.Errorf("sso-expired", "%v", errSSOExpired)
	case errors.Is(err, errSSONoRole):
		return api.Errorf("sso-no-role", "%v", errSSONoRole)
	}
	return api.Errorf("sso-failed", "single sign-on has failed: the event login-failed gives the reason")
}
