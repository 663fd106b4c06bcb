package ssotest

import (
	"bytes"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"html"
	"io"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// The provider's only client. Its only user is anna, of the groups it and staff.
const ClientID, ClientSecret = "vmctl", "the-client-secret"

const configuration = `port=%d
bind_address="127.0.0.1"
external_url="%s"
login_url="login.html"
api_prefix="api"
log_mode="console"
log_level="DEBUG"
cookie_secure=0
user_module_path="/usr/lib/glewlwyd/user"
client_module_path="/usr/lib/glewlwyd/client"
user_auth_scheme_module_path="/usr/lib/glewlwyd/scheme"
plugin_module_path="/usr/lib/glewlwyd/plugin"
database={type="sqlite3"; path="db"}
`

type object = map[string]any

// Provider is a Glewlwyd on loopback, behind an HTTPS proxy with a private certificate.
type Provider struct {
	Issuer, CA string
	Front      *httptest.Server

	t       *testing.T
	dir     string
	backend *url.URL
	client  *http.Client // has the session of the user who logged in last
}

// Start serves a provider on listener until the test ends. authMethod is client_secret_basic or client_secret_post.
func Start(t *testing.T, listener net.Listener, authMethod string, redirectURIs ...string) *Provider {
	origin := "https://" + listener.Addr().String()
	p := &Provider{t: t, dir: t.TempDir(), Issuer: origin + "/api/oidc"}
	key := p.run("openssl", "genrsa", "2048")
	p.must(os.WriteFile(filepath.Join(p.dir, "key"), []byte(key), 0o600))
	p.CA = p.run("openssl", "req", "-x509", "-key", "key", "-subj", "/CN=provider", "-addext", "subjectAltName=IP:"+listener.Addr().(*net.TCPAddr).IP.String())
	p.startServer(origin)
	p.serveFront(listener, key)

	p.logIn("admin")
	p.call("POST", "/api/mod/plugin/", object{"module": "oidc", "name": "oidc", "parameters": object{
		"iss": p.Issuer, "jwt-type": "rsa", "jwt-key-size": "256", "key": key, "cert": p.run("openssl", "rsa", "-in", "key", "-pubout"), "jwks-show": true,
		"access-token-duration": 600, "refresh-token-duration": 600, "code-duration": 600, "allowed-scope": []string{"openid"}, "subject-type": "public",
		"auth-type-refresh-enabled": true, "auth-type-code-enabled": true, "auth-type-id-token-enabled": true, "pkce-allowed": true, "name-claim": "mandatory",
		"auth-type-device-enabled": true, "device-authorization-expiration": 600, "device-authorization-interval": 1,
		"claims": []object{{"name": "groups", "user-property": "groups", "type": "string", "mandatory": true}},
	}})
	p.call("POST", "/api/client/", object{
		"client_id": ClientID, "confidential": true, "client_secret": ClientSecret, "enabled": true, "redirect_uri": redirectURIs, "scope": []string{},
		"authorization_type": []string{"code", "device_authorization", "refresh_token"}, "token_endpoint_auth_method": []string{authMethod},
	})
	p.call("POST", "/api/user/", object{
		"username": "anna", "name": "anna", "password": "password", "enabled": true, "scope": []string{"openid", "g_profile"}, "groups": []string{"it", "staff"},
	})
	p.logIn("anna")
	p.call("PUT", "/api/auth/grant/"+ClientID, object{"scope": "openid"})
	return p
}

// Approve opens a login or verification page as anna, confirms it, and returns where the provider sends her.
func (p *Provider) Approve(page string) string {
	return p.call("GET", strings.TrimPrefix(page, p.Front.URL)+"&g_continue", nil).Get("Location")
}

// RemoveAnnasGroups is how an admin ends her sessions, because Glewlwyd refreshes the tokens of a disabled user.
func (p *Provider) RemoveAnnasGroups() {
	p.logIn("admin")
	p.call("PUT", "/api/user/anna", object{"name": "anna", "enabled": true, "scope": []string{"openid", "g_profile"}})
}

func (p *Provider) startServer(origin string) {
	p.run("sqlite3", "db", "PRAGMA synchronous=OFF", ".read /usr/share/dbconfig-common/data/glewlwyd/install/sqlite3",
		`UPDATE g_user_module_instance SET gumi_parameters='{"use-glewlwyd-connection":true,"data-format":{"groups":{"multiple":true,"read":true,"write":true}}}'`)
	free, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	p.must(err)
	free.Close()
	p.backend = &url.URL{Scheme: "http", Host: free.Addr().String()}
	p.must(os.WriteFile(filepath.Join(p.dir, "conf"), fmt.Appendf(nil, configuration, free.Addr().(*net.TCPAddr).Port, origin), 0o600))
	server, log := exec.CommandContext(p.t.Context(), "glewlwyd", "--config-file=conf"), new(bytes.Buffer)
	server.Dir, server.Stdout, server.Stderr = p.dir, log, log
	p.must(server.Start())
	p.t.Cleanup(func() {
		if _ = server.Wait(); p.t.Failed() {
			p.t.Log(log)
		}
	})
	for deadline := time.Now().Add(30 * time.Second); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		if conn, err := net.Dial("tcp", p.backend.Host); err == nil {
			conn.Close()
			return
		}
	}
	p.t.Fatal("glewlwyd does not listen")
}

// serveFront replaces Glewlwyd's login application with one link, so that a browser returns from another site's page.
func (p *Provider) serveFront(listener net.Listener, key string) {
	certificate, err := tls.X509KeyPair([]byte(p.CA), []byte(key))
	p.must(err)
	mux := http.NewServeMux()
	mux.Handle("/", httputil.NewSingleHostReverseProxy(p.backend))
	mux.HandleFunc("/api/oidc/auth", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `<a href="%s">Continue</a>`, html.EscapeString(p.Approve(r.RequestURI)))
	})
	p.Front = &httptest.Server{Listener: listener, Config: &http.Server{Handler: mux}, TLS: &tls.Config{Certificates: []tls.Certificate{certificate}}}
	p.Front.StartTLS()
	p.t.Cleanup(p.Front.Close)
}

func (p *Provider) logIn(user string) {
	jar, err := cookiejar.New(nil)
	p.must(err)
	p.client = &http.Client{Jar: jar, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	p.call("POST", "/api/auth/", object{"username": user, "password": "password"})
}

func (p *Provider) call(method, path string, in object) http.Header {
	var body bytes.Buffer
	if in != nil {
		p.must(json.NewEncoder(&body).Encode(in))
	}
	request, err := http.NewRequestWithContext(p.t.Context(), method, p.backend.String()+path, &body)
	p.must(err)
	request.Header.Set("Content-Type", "application/json")
	response, err := p.client.Do(request)
	p.must(err)
	defer response.Body.Close()
	if text, _ := io.ReadAll(response.Body); response.StatusCode >= http.StatusBadRequest {
		p.t.Fatalf("%s %s: %s: %s", method, path, response.Status, text)
	}
	return response.Header
}

func (p *Provider) run(program string, args ...string) string {
	cmd := exec.Command(program, args...)
	cmd.Dir = p.dir
	out, err := cmd.Output()
	if err != nil {
		p.t.Fatalf("%s: %v", cmd, err)
	}
	return string(out)
}

func (p *Provider) must(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}
