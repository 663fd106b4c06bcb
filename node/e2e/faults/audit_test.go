package faults

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// expectEvent returns "" if a single event on h contains all of the substrings, and a description
// of the problem otherwise.
func (s *site) expectEvent(h *lab.Host, guest string, substrings ...string) string {
	out, _ := s.vmctl(h, "events", "--nodes", "local", "--vm", guest)
	for line := range strings.Lines(out) {
		if !slices.ContainsFunc(substrings, func(substring string) bool { return !strings.Contains(line, substring) }) {
			return ""
		}
	}
	return fmt.Sprintf("no event of node %s has %q", h.Name, substrings)
}

// consoleCall sends a request to the web console of host a and returns the HTTP status.
func (s *site) consoleCall(token, method, path, body string) int {
	transport := &http.Transport{
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true,
		DialContext: func(ctx context.Context, network, address string) (conn net.Conn, err error) {
			return conn, lab.RunInNetNamespace(s.SwitchNetNamespace(), func() error {
				conn, err = new(net.Dialer).DialContext(ctx, network, address)
				return err
			})
		},
	}
	request, err := http.NewRequestWithContext(s.t.Context(), method, "https://"+s.A.Addr+":7443"+path, strings.NewReader(body))
	s.must(err)
	request.Header.Set("Authorization", "Bearer "+strings.TrimSpace(token))
	response, err := transport.RoundTrip(request)
	s.must(err)
	defer response.Body.Close()
	_, _ = io.Copy(io.Discard, response.Body)
	return response.StatusCode
}

// runOnTerminal runs vmctl on a pseudo-terminal and returns its output.
func (s *site) runOnTerminal(args ...string) string {
	master, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	s.must(err)
	defer master.Close()
	s.must(unix.IoctlSetPointerInt(int(master.Fd()), unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetInt(int(master.Fd()), unix.TIOCGPTN)
	s.must(err)
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	s.must(err)
	cmd := exec.CommandContext(s.t.Context(), s.VmctlPath, append([]string{"--socket", s.A.APISocket()}, args...)...)
	cmd.Stdout, cmd.Stderr = terminal, terminal
	s.must(cmd.Start())
	terminal.Close()
	shown, _ := io.ReadAll(master) // the read ends with EIO
	s.must(cmd.Wait())
	return string(shown)
}

// expectSecretRedacted returns a check that the command fails and that its password appears in
// neither the error, the events nor the agent's log.
func expectSecretRedacted(args ...string) func(*site) string {
	return func(s *site) string {
		out, code := s.vmctl(s.A, args...)
		events, _ := s.vmctl(s.A, "events", "--output", "json", "--since", "1m")
		if all := out + events + lab.TailFile(s.A.AgentLogPath(), 50); code == 0 || strings.Contains(all, "hunter") {
			return fmt.Sprintf("exit code %d: %s", code, all)
		}
		return ""
	}
}

// TestAuditTrail checks that events record who did what, that secrets are redacted, and that a
// guest's escape sequences do not reach the user's terminal.
func TestAuditTrail(t *testing.T) {
	t.Setenv("SUDO_USER", "anna")
	t.Setenv("AWS_CONFIG_FILE", os.DevNull)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
	t.Setenv("AWS_ACCESS_KEY_ID", "id")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "hunter2")
	var viewer, operator string
	const guestOutput = "\x1b]0;owned\x07\x1b[31mred\x1b[0m\n"
	runFaults(t, func(s *site) {
		s.must(s.FormCluster(s.t.Context()))
		disk := filepath.Join(s.dir, "boot.raw")
		s.must(lab.WriteBootDisk(disk, guestOutput, 2<<20))
		s.startSmallGuest(s.B, "there", "--disk", "image="+disk)
		expectSuccess("console", "enable")(s)
		viewer, _ = s.vmctl(s.A, "console", "token", "monitor", "--role", "look")
		operator, _ = s.vmctl(s.A, "console", "token", "robot", "--role", "operate")
		s.must(lab.Eventually(s.t.Context(), 30*time.Second, func() error {
			if out, _ := s.vmctl(s.A, "vm", "logs", "there"); !strings.Contains(out, guestOutput) { // output to a pipe is not filtered
				return fmt.Errorf("the log is %q", out)
			}
			return nil
		}))
	}, []fault{
		{"a guest's escape codes reach the terminal", func(s *site) string {
			if shown := s.runOnTerminal("vm", "logs", "there"); strings.ContainsAny(shown, "\x1b\x07") || !strings.Contains(shown, "red\r\n") {
				return fmt.Sprintf("%q", shown)
			}
			return ""
		}},
		{"a forwarded change names nobody", func(s *site) string {
			return expectSuccess("vm", "set", "there", "--autostart", "--force")(s) +
				s.expectEvent(s.A, "there", "root (sudo user anna", "forced", "autostart=true") +
				s.expectEvent(s.B, "there", "root (sudo user anna", "on node a", "forced", "autostart=true")
		}},
		{"a change by a token is missing from the guest's events", func(s *site) string {
			s.consoleCall(operator, "POST", "/v1/vms/there/pause", "")
			return s.expectEvent(s.A, "there", "robot asks from "+lab.SwitchAddr, "/pause") +
				s.expectEvent(s.B, "there", "robot asks from "+lab.SwitchAddr, "through node a")
		}},
		{"a refused command leaves no event", func(s *site) string {
			s.vmctl(s.A, "vm", "rm", "there")
			return s.expectEvent(s.B, "there", "request-refused", "anna", "DELETE /v1/vms/there")
		}},
		{"a failed login leaves no event", func(s *site) string {
			s.consoleCall("", "POST", "/session", `{"name": "hunter2", "secret": "hunter2"}`)
			return s.expectEvent(s.A, "", "login-failed", "an unknown user from "+lab.SwitchAddr)
		}},
		{"calls beyond a role leave no event, or one each", func(s *site) string {
			for range 40 {
				s.consoleCall(viewer, "POST", "/v1/vms/there/kill", "")
			}
			if out, _ := s.vmctl(s.A, "events"); strings.Count(out, "/kill") > 25 {
				return out
			}
			return s.expectEvent(s.A, "there", "request-refused", "monitor", "/kill", "role operator")
		}},
		{"the password of a bucket's URL is echoed", expectSecretRedacted("backup", "target", "add", "cloud", "s3:https://id:hunter/2@127.0.0.1:1/bucket")},
		{"the password of an image's URL is echoed", expectSecretRedacted("vm", "create", "new", "--memory", "32M", "--image", "https://anna:hunter/2@127.0.0.1:1/a.img")},
		{"the signature of an image's URL is echoed", expectSecretRedacted("vm", "create", "new", "--memory", "32M", "--image", "ftp://127.0.0.1:1/a.img?signature=hunter2")},
		{"the password of a machine's URL is echoed", expectSecretRedacted("import", "ssh://root:hunter2@127.0.0.1:1/path")},
		{"a password in place of an argument is echoed", expectSecretRedacted("console", "user", "anna", "hunter2")},
		{"the password of a spec is echoed", func(s *site) string {
			return expectSecretRedacted("vm", "create", "-f", s.writeFile("spec", "name: new\ncloud_init:\n  user: anna\n  password:hunter2\n"))(s)
		}},
	})
}

const consoleAddr = "127.0.0.1:7443"

// dialFromHostA dials from the network namespace of host a.
func (s *site) dialFromHostA(ctx context.Context, network, address string) (conn net.Conn, err error) {
	err = lab.RunInNetNamespace(s.A.NetNamespace(), func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, network, address)
		return err
	})
	return conn, err
}

// consoleClient enables the web console on host a, creates a token with the given role, and returns
// a function that sends GET requests with that token.
func (s *site) consoleClient(role api.AccountRole) func(ctx context.Context, path string) (*http.Response, error) {
	s.t.Helper()
	gate := api.AccessClient{Client: s.A.API()}
	_, err := gate.Enable(s.t.Context(), api.ConsoleOptions{Listen: consoleAddr})
	s.must(err)
	account, err := gate.SetAccount(s.t.Context(), api.Account{Name: string(role), Role: role})
	s.must(err)
	transport := &http.Transport{DialContext: s.dialFromHostA, MaxIdleConnsPerHost: 400, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	s.t.Cleanup(transport.CloseIdleConnections)
	return func(ctx context.Context, path string) (*http.Response, error) {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+consoleAddr+path, nil)
		if err != nil {
			return nil, err
		}
		request.Header.Set("Authorization", "Bearer "+account.Secret)
		return transport.RoundTrip(request)
	}
}

// agentPeakRSS returns the peak resident memory of the agent on host a, in MiB.
func (s *site) agentPeakRSS() int {
	s.t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", s.A.AgentProcess().Pid))
	s.must(err)
	peak, err := strconv.Atoi(string(regexp.MustCompile(`VmHWM:\s*(\d+)`).FindSubmatch(status)[1]))
	s.must(err)
	return peak >> 10
}

// TestClientLimits checks that a single client can neither inflate the agent's memory nor lock
// other clients out.
func TestClientLimits(t *testing.T) {
	runFaults(t, startStandalone, []fault{
		{"a spec repeats one key", func(s *site) string {
			_, err := s.A.API().Create(s.t.Context(), []byte(strings.Repeat("name: x\n", 1000)))
			if peak := s.agentPeakRSS(); err == nil || !strings.Contains(err.Error(), "already defined") || len(err.Error()) > 1000 || peak >= 80 {
				return fmt.Sprintf("the agent's peak is %d MiB, and it answers %.200v", peak, err)
			}
			return ""
		}},
		{"idle connections fill the console", func(s *site) string {
			get := s.consoleClient(api.Administer)
			for range 1100 {
				conn, err := s.dialFromHostA(s.t.Context(), "tcp", consoleAddr)
				s.must(err)
				defer conn.Close()
			}
			ctx, cancel := context.WithTimeout(s.t.Context(), 7*time.Second) // expires before the idle connections time out
			defer cancel()
			response, err := get(ctx, "/v1/status")
			if err != nil {
				return "the administrator is locked out: " + err.Error()
			}
			defer response.Body.Close()
			if response.StatusCode != http.StatusOK {
				return response.Status
			}
			return ""
		}},
	})
}
