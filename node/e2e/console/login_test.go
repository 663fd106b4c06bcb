//go:build long

package console

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/pquerna/otp/totp"

	"vmctl/node/web/ssotest"
	"vmctl/packaging/lab"
)

// enrolAnna runs `console user anna --totp` as a person with an authenticator app would.
func (u *user) enrolAnna(binary string) (seed, output string) {
	cmd := exec.CommandContext(u.t.Context(), binary, "--socket", u.A.APISocket(), "console", "user", "anna", "--role", "admin", "--totp")
	in, err := cmd.StdinPipe()
	must(u.t, err)
	pipe, err := cmd.StdoutPipe()
	must(u.t, err)
	cmd.Stderr = cmd.Stdout
	must(u.t, cmd.Start())
	fmt.Fprint(in, password+"\r\n")
	out := bufio.NewReader(pipe)
	line, _ := out.ReadString('\n')
	_, seed, _ = strings.Cut(strings.TrimSpace(line), ": ")
	fmt.Fprintln(in, u.codeAt(seed, time.Now()))
	rest, _ := io.ReadAll(out)
	_ = cmd.Wait() // the callers check the output
	return seed, string(rest)
}

func (u *user) codeAt(seed string, when time.Time) string {
	code, err := totp.GenerateCode(seed, when)
	must(u.t, err)
	return code
}

func (u *user) openLogin(h *lab.Host) {
	u.navigate("about:blank")
	u.mustCall("Network.clearBrowserCookies", object{})
	u.loginLink(h) // returns once the console is served
	u.navigate("https://" + h.Addr + ":7443")
}

func (u *user) logInWithCode(h *lab.Host, code string) {
	u.openLogin(h)
	u.logInAsAnna()
	u.awaitElement("input[name=code]:focus", "")
	u.fill("code", code)
	u.pressKey("Enter", 13, 0)
}

func (u *user) restartAgent(h *lab.Host, binary string) {
	must(u.t, h.KillAgent())
	h.SetAgentBinary(binary)
	must(u.t, h.StartAgent(u.t.Context()))
}

// TestLogins logs in to a pair with a second factor and by single sign-on.
func TestLogins(t *testing.T) {
	u := newUser(t, 2)
	binary := u.VmctlPath
	must(t, u.FormCluster(t.Context()))

	u.vmctl(u.A, "console", "token", "robot") // which waits for a sync
	seed, output := u.enrolAnna(binary)
	words := strings.Fields(output)
	code, recovery := u.codeAt(seed, time.Now().Add(30*time.Second)), words[len(words)-2:]
	for _, code := range []string{code, recovery[0]} {
		u.logInWithCode(u.A, code)
		u.awaitElement(".who", "anna")
		u.logInWithCode(u.B, code)
		u.awaitElement("[role=alert]", "already used")
	}
	u.checkPage("login-code")
	u.testSingleSignOn()

	// The provider is away from here on, and then the other host too.
	bundle := filepath.Join(t.TempDir(), "bundle.tar.gz")
	u.vmctl(u.A, "support", bundle)
	unpacked, err := exec.Command("tar", "-xzOf", bundle).Output()
	must(t, err)
	shown := string(unpacked) + u.vmctl(u.A, "--output", "json", "console", "ls") + u.vmctl(u.A, "--output", "json", "console", "sso") +
		u.vmctl(u.A, "--output", "json", "events") + lab.TailFile(u.A.AgentLogPath(), 9999)
	for text, want := range map[string]bool{seed: false, recovery[0]: false, ssotest.ClientSecret: false, "change_totp.secret=": true, `"sso/anna/`: true} {
		if strings.Contains(shown, text) != want {
			t.Errorf("%q is shown: %v", text, !want)
		}
	}
	must(t, u.B.PowerCut(t.Context()))
	u.restartAgent(u.A, binary)
	u.logInWithCode(u.A, recovery[0])
	u.awaitElement("[role=alert]", "already used")
	u.logInWithCode(u.A, recovery[1])
	u.awaitElement(".who", "anna")
	u.openPage("access")
	u.awaitElement("[data-account=anna] small", "second factor")
	u.checkPage("access-second-factor")
	u.click("button", "Remove second factor")
	u.click("dialog button", "Remove")
	u.logInAsAnna()
	u.awaitElement(".who", "anna")
}

func (u *user) testSingleSignOn() {
	var listener net.Listener
	must(u.t, lab.RunInNetNamespace(u.SwitchNetNamespace(), func() (err error) {
		listener, err = net.Listen("tcp", lab.SwitchAddr+":0")
		return err
	}))
	provider := ssotest.Start(u.t, listener, "client_secret_basic", "https://"+u.B.Addr+":7443/sso/callback")
	secret, ca := filepath.Join(u.Dir, "secret"), filepath.Join(u.Dir, "ca")
	must(u.t, os.WriteFile(secret, []byte("\ufeff"+ssotest.ClientSecret+"\r\n"), 0o600))
	must(u.t, os.WriteFile(ca, []byte(provider.CA), 0o600))
	u.vmctl(u.A, "console", "sso", "--issuer", provider.Issuer, "--client-id", ssotest.ClientID, "--secret-file", secret, "--ca-file", ca, "--role", "admin=hq")
	u.openLogin(u.B)
	u.click("button", "single sign-on")
	u.click("a", "Continue")
	u.awaitElement("[role=alert]", "None of your groups")
	u.checkPage("login-sso")
	u.vmctl(u.A, "console", "sso", "--role", "admin=it")
	u.click("button", "single sign-on")
	u.click("a", "Continue")
	u.awaitElement(".who", "sso/anna/")

	u.vmctl(u.A, "console", "sso", "--device-flow")
	u.awaitElement("button", "Log in")
	u.openLogin(u.A)
	u.click("button", "single sign-on")
	u.awaitElement("[role=status]", "Confirm this code")
	u.checkPage("login-device")
	var page string
	must(u.t, u.eval("document.querySelector('form a').href", &page))
	provider.Approve(page)
	u.awaitElement(".who", "sso/anna/")
	provider.Front.Close()
	u.openPage("access")
	u.click("[data-account=robot] button", "Remove")
	u.click("dialog button", "Remove")
	u.awaitNoElement("[data-account=robot]", "")
	if events := u.vmctl(u.A, "events"); !regexp.MustCompile(`sso/anna/\w+ asks .*DELETE /v1/accounts/robot`).MatchString(events) {
		u.t.Errorf("the audit log does not name the user:\n%s", events)
	}
	u.openLogin(u.A)
	u.click("button", "single sign-on")
	u.awaitElement("[role=alert]", "Local users can still log in")
}
