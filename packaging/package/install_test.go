package packages

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"vmctl/store/needtest"
)

// host is a temporary root directory with a shell and a fake systemctl that records its calls. dpkg
// installs into the directory and runs the maintainer scripts chrooted to it.
type host struct{ root string }

func newHost(t *testing.T, systemd bool) host {
	t.Helper()
	needtest.Root(t)
	needtest.Programs(t, "dpkg")
	needtest.Files(t, "/bin/busybox")
	h := host{t.TempDir()}
	for _, dir := range []string{
		"bin", "dev", "proc/1", "proc/42", "run", "tmp", "var/lib/dpkg/info", "var/lib/dpkg/updates", "etc/systemd/system/multi-user.target.wants",
	} {
		h.mkdir(t, dir)
	}
	if systemd {
		h.mkdir(t, "run/systemd/system")
	}
	h.write(t, "var/lib/dpkg/status", "", 0o644)
	h.write(t, "dev/null", "", 0o666)
	h.write(t, "proc/1/cmdline", "/sbin/init\x00", 0o444)
	busybox, err := os.ReadFile("/bin/busybox")
	if err != nil {
		t.Fatal(err)
	}
	h.write(t, "bin/busybox", string(busybox), 0o755)
	for _, name := range []string{"sh", "cat", "grep", "rm", "rmdir", "cp", "timeout"} {
		if err := os.Symlink("busybox", filepath.Join(h.root, "bin", name)); err != nil {
			t.Fatal(err)
		}
	}
	h.write(t, "bin/sleep", "#!/bin/sh\nbusybox usleep 200000\n", 0o755) // ignores its argument
	// A fake vmctl, because the real one needs a complete host. Marker files control it:
	//   - /mistake makes `vmctl doctor` fail.
	//   - /agent simulates a running agent, which drains the host on `vmctl node shutdown`.
	//   - /slow makes the last guest process exit only after that command returns.
	h.write(t, "bin/vmctl", `#!/bin/sh
case "$*" in
"doctor --config /etc/vmctl/vmctl.yaml") [ ! -e /mistake ]; exit;;
esac
[ -e /agent ] || exit 5
echo "vmctl $*" >>/calls
case "$2" in shutdown) if [ -e /slow ]; then (busybox usleep 300000; rm /proc/*/cmdline) & else rm /proc/*/cmdline; fi; echo "till continues on node-b";; esac
`, 0o755)
	h.mkdir(t, "etc/vmctl")
	h.mkdir(t, "usr/share/vmctl")
	h.write(t, "usr/share/vmctl/vmctl.yaml", "", 0o644)
	// In the fake systemctl, /enabled marks the units as enabled and /broken makes a restart fail.
	h.write(t, "bin/systemctl", "#!/bin/sh\necho \"$*\" >>/calls\n"+
		"case \"$1\" in is-enabled) [ -e /enabled ];; try-restart) [ ! -e /broken ];; esac\n", 0o755)
	return h
}

func (h host) mkdir(t *testing.T, dir string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Join(h.root, dir), 0o755); err != nil {
		t.Fatal(err)
	}
}

func (h host) write(t *testing.T, name, text string, mode os.FileMode) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(h.root, name), []byte(text), mode); err != nil {
		t.Fatal(err)
	}
}

func (h host) exists(name string) bool {
	_, err := os.Lstat(filepath.Join(h.root, name))
	return err == nil
}

// calls returns and clears the recorded calls of the fake systemctl and vmctl.
func (h host) calls() string {
	file := filepath.Join(h.root, "calls")
	data, _ := os.ReadFile(file)
	_ = os.Remove(file)
	return strings.ReplaceAll(strings.TrimSpace(string(data)), "\n", "; ")
}

func (h host) dpkg(t *testing.T, args ...string) string {
	t.Helper()
	out, err := h.tryDpkg(args...)
	if err != nil {
		t.Fatalf("dpkg %v: %v: %s", args, err, out)
	}
	return out
}

func (h host) tryDpkg(args ...string) (output string, _ error) {
	argv := append([]string{"--root=" + h.root, "--force-depends", "--log=/dev/null"}, args...)
	cmd := exec.Command("dpkg", argv...)
	cmd.Env = []string{"PATH=/bin:/sbin:/usr/bin:/usr/sbin", "DEBIAN_FRONTEND=noninteractive"}
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// script runs a maintainer script in the chroot with the arguments that a package manager would
// pass. It returns the script's output and whether the script succeeded.
func (h host) script(t *testing.T, text string, argv ...string) (output string, ok bool) {
	t.Helper()
	h.write(t, "tmp/script", text, 0o755)
	cmd := exec.Command("/bin/sh", append([]string{"/tmp/script"}, argv...)...)
	cmd.Dir, cmd.Env = "/", []string{"PATH=/bin"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Chroot: h.root}
	out, err := cmd.CombinedOutput()
	if exit := new(exec.ExitError); err != nil && !errors.As(err, &exit) {
		t.Fatalf("script %v: %v: %s", argv, err, out)
	}
	return string(out), err == nil
}

func TestInstallUpgradeRemovePurge(t *testing.T) {
	b := sharedBuild(t)
	h := newHost(t, true)
	wants := "etc/systemd/system/multi-user.target.wants/vmctl.service"
	expect := func(step, want string) {
		t.Helper()
		if got := h.calls(); got != want {
			t.Errorf("%s: systemctl calls are %q, want %q", step, got, want)
		}
	}

	h.dpkg(t, "-i", b.Deb)
	expect("install", "daemon-reload")
	cmd := exec.Command("/usr/bin/vmctl", "--version")
	cmd.SysProcAttr = &syscall.SysProcAttr{Chroot: h.root}
	if out, err := cmd.CombinedOutput(); err != nil || !strings.Contains(string(out), testVersion) {
		t.Errorf("the installed program: %v: %s", err, out)
	}

	h.write(t, "etc/vmctl/vmctl.yaml", "name: mine\n", 0o644)
	if err := os.Symlink("/usr/lib/systemd/system/vmctl.service", filepath.Join(h.root, wants)); err != nil {
		t.Fatal(err)
	}
	h.dpkg(t, "-i", b.Deb)
	expect("upgrade", "daemon-reload; try-restart vmctl.service; try-restart vmctl-witness.service")
	if data, _ := os.ReadFile(filepath.Join(h.root, "etc/vmctl/vmctl.yaml")); string(data) != "name: mine\n" {
		t.Errorf("the configuration was replaced: %s", data)
	}

	h.mkdir(t, "var/lib/vmctl/guests/1/disks")
	h.mkdir(t, "var/lib/vmctl-witness")
	h.write(t, "var/lib/vmctl/guests/1/disks/d0", "precious", 0o600)
	h.write(t, "proc/42/cmdline", "/usr/bin/vmctl\x00guard\x00/run/vmctl/g/4a1b2c3d/guard.json\x00", 0o644)
	if output, err := h.tryDpkg("--remove", "vmctl"); err == nil || !h.exists("usr/bin/vmctl") || !strings.Contains(output, "guests still run on this host") {
		t.Errorf("removal was not refused while a guest runs: %v: %s", err, output)
	}
	if calls := h.calls(); !strings.HasPrefix(calls, "stop vmctl.service; start vmctl.service; ") {
		t.Errorf("the agent was not restarted after the refused removal: %s", calls)
	}
	h.write(t, "proc/42/cmdline", "", 0o644)
	h.dpkg(t, "--remove", "vmctl")
	expect("remove", "stop vmctl.service; stop vmctl-witness.service; daemon-reload")
	if h.exists("usr/bin/vmctl") || h.exists(wants) || !h.exists("etc/vmctl/vmctl.yaml") {
		t.Error("remove must delete the program and its links and preserve the configuration")
	}

	output := h.dpkg(t, "--purge", "vmctl")
	expect("purge", "daemon-reload")
	if h.exists("etc/vmctl") || h.exists("usr/share/doc/vmctl") || h.exists("var/lib/vmctl-witness") {
		t.Error("purge leaves the configuration or empty directories")
	}
	if data, _ := os.ReadFile(filepath.Join(h.root, "var/lib/vmctl/guests/1/disks/d0")); string(data) != "precious" {
		t.Error("purge deleted a guest's disk")
	}
	if !strings.Contains(output, "/var/lib/vmctl is kept") || strings.Contains(output, "vmctl-witness is kept") {
		t.Errorf("unexpected output of purge: %s", output)
	}
}

// TestInstallIntoImage proves that the scripts do not call systemctl when systemd is not running,
// as during an image build.
func TestInstallIntoImage(t *testing.T) {
	b := sharedBuild(t)
	h := newHost(t, false)
	h.dpkg(t, "-i", b.Deb)
	h.dpkg(t, "-i", b.Deb)
	h.dpkg(t, "--purge", "vmctl")
	if got := h.calls(); got != "" {
		t.Errorf("unexpected systemctl calls: %q", got)
	}
}

// scripts returns the maintainer scripts of the .deb and the .rpm by name.
func scripts(t *testing.T) map[string]string {
	t.Helper()
	b := sharedBuild(t)
	found := map[string]string{}
	for _, name := range []string{"postinst", "prerm", "postrm"} {
		data, err := os.ReadFile(filepath.Join(b.control, name))
		if err != nil {
			t.Fatal(err)
		}
		found[name] = string(data)
	}
	for name, tag := range map[string]string{"post": "POSTIN", "preun": "PREUN", "postun": "POSTUN"} {
		found[name] = run(t, "rpm", "-qp", "--queryformat", "%{"+tag+"}", b.RPM)
		if program := run(t, "rpm", "-qp", "--queryformat", "%{"+tag+"PROG}", b.RPM); program != "/bin/sh" {
			t.Errorf("the interpreter of %s is %s, want /bin/sh", name, program)
		}
	}
	// There must be no other scriptlets, such as transaction scripts.
	if got := strings.Count(run(t, "rpm", "-qp", "--scripts", b.RPM), "scriptlet"); got != 3 {
		t.Errorf("rpm has %d scripts", got)
	}
	return found
}

func TestScripts(t *testing.T) {
	all := scripts(t)
	const restart = "daemon-reload; try-restart vmctl.service; try-restart vmctl-witness.service"
	const (
		restartWitness = "daemon-reload; try-restart vmctl-witness.service"

		drained  = "vmctl node status; vmctl node shutdown; stop vmctl.service; "
		refused  = "stop vmctl.service; start vmctl.service"
		disabled = "--no-reload disable --now vmctl.service vmctl-witness.service"
	)
	for _, c := range []struct {
		script     string
		argv       string
		state      string // host state: enabled, broken, mistake, guests, agent or slow (both imply guests), disks
		calls      string
		wantOutput string // expected in the output; if empty, there must be no output
	}{
		{"postinst", "configure", "", "daemon-reload", ""},
		{"postinst", "configure 0.1", "", restart, ""},
		{"postinst", "configure 0.1", "broken", restart, "journalctl -u vmctl.service"},
		{"postinst", "configure 0.1", "mistake", restartWitness, "the agent of the previous version keeps running"},
		{"postinst", "abort-remove", "", "daemon-reload; is-enabled --quiet vmctl.service; is-enabled --quiet vmctl-witness.service", ""},
		{"postinst", "abort-remove", "enabled", "daemon-reload; is-enabled --quiet vmctl.service; start vmctl.service; " +
			"is-enabled --quiet vmctl-witness.service; start vmctl-witness.service", ""},
		{"prerm", "upgrade 0.2", "guests", "", ""},
		{"prerm", "upgrade 0.2", "agent", "", ""},
		{"prerm", "remove", "", "stop vmctl.service; stop vmctl-witness.service", ""},
		{"prerm", "remove", "agent", drained + "stop vmctl-witness.service", "till continues on node-b"},
		{"prerm", "remove", "slow", drained + "stop vmctl-witness.service", "till continues on node-b"},
		{"prerm", "remove", "guests", refused, "processes manually: 1 42"},
		{"postrm", "upgrade 0.2", "disks", "", ""},
		{"postrm", "remove", "disks", "daemon-reload", ""},
		{"postrm", "purge", "", "daemon-reload", ""},
		{"postrm", "purge", "disks", "daemon-reload", "/var/lib/vmctl is kept because it holds guest disks, the keys and credentials of the cluster and its backups"},
		{"post", "1", "", "daemon-reload", ""},
		{"post", "2", "", restart, ""},
		{"post", "2", "broken", restart, "journalctl -u vmctl.service"},
		{"post", "2", "mistake", restartWitness, "the agent of the previous version keeps running"},
		{"preun", "1", "guests", "", ""},
		{"preun", "1", "agent", "", ""},
		{"preun", "0", "", "stop vmctl.service; " + disabled, ""},
		{"preun", "0", "agent", drained + disabled, "till continues on node-b"},
		{"preun", "0", "slow", drained + disabled, "till continues on node-b"},
		{"preun", "0", "guests", refused, "processes manually: 1 42"},
		{"postun", "1", "disks", "daemon-reload", ""},
		{"postun", "0", "disks", "daemon-reload", "/var/lib/vmctl is kept"},
	} {
		t.Run(fmt.Sprintf("%s %s %s", c.script, c.argv, c.state), func(t *testing.T) {
			h := newHost(t, true)
			switch c.state {
			case "guests", "agent", "slow":
				h.write(t, "proc/1/cmdline", "/usr/bin/vmctl\x00guard\x00/run/vmctl/g/0a1b2c3d/guard.json\x00", 0o444)
				h.write(t, "proc/42/cmdline", "/usr/bin/vmctl\x00guard\x00/srv/run/g/4a1b2c3d/guard.json\x00", 0o444)
				if c.state != "guests" {
					h.write(t, "agent", "", 0o644)
					h.write(t, c.state, "", 0o644)
				}
			case "disks":
				h.mkdir(t, "var/lib/vmctl/guests/1")
			case "":
			default:
				h.write(t, c.state, "", 0o644)
			}
			output, ok := h.script(t, all[c.script], strings.Fields(c.argv)...)
			if ok == (c.calls == refused) {
				t.Errorf("unexpected result: script succeeded: %t", ok)
			}
			if got := h.calls(); got != c.calls {
				t.Errorf("systemctl calls are %q, want %q", got, c.calls)
			}
			if !strings.Contains(output, c.wantOutput) || c.wantOutput == "" && output != "" {
				t.Errorf("output is %q, want %q", output, c.wantOutput)
			}
			if c.state == "disks" && !h.exists("var/lib/vmctl/guests/1") {
				t.Error("the script deleted a guest")
			}
		})
	}
}

// TestScriptsUseNoNetwork proves that no maintainer script mentions a network tool or a destructive
// command.
func TestScriptsUseNoNetwork(t *testing.T) {
	for name, text := range scripts(t) {
		for _, forbidden := range []string{"apt", "dnf", "yum", "curl", "wget", "http", "/dev/tcp", "ping", "ssh", "rm -r", "kill", "vmctl vm "} {
			if strings.Contains(text, forbidden) {
				t.Errorf("%s has %q", name, forbidden)
			}
		}
	}
}
