//go:build long

package container

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/container"
	packages "vmctl/packaging/package"
)

// waitTimeout is long enough for a busy test machine.
const waitTimeout = time.Minute

// TestService checks the packaged systemd units. Guests keep running when the agent's service is
// restarted or killed, and are restarted when systemd stops their own unit. The witness works with
// the minimal privileges of its unit, and a host shutdown stops the guests cleanly and before their storage.
func TestService(t *testing.T) {
	s := newService(t)
	s.run("vmctl vm create web --memory 32M --kernel /root/kernel --append hello --start")
	before := s.identify()
	if !strings.HasPrefix(before.unit, "vmctl-guest-"+before.uuid[:8]) {
		t.Errorf("QEMU and its guard run in %q, not in their own unit", before.unit)
	}
	for _, act := range []string{
		"systemctl restart vmctl",
		"systemctl kill --signal=KILL vmctl",
		"systemctl kill --kill-whom=all --signal=KILL vmctl",
		"systemctl stop vmctl; sleep 1; systemctl start vmctl",
	} {
		agent, count := s.agentPID(), s.guestCounter(before.uuid)
		s.run(act)
		s.waitUntil("a new agent that serves", func() bool { return s.agentPID() != agent && s.isGuestRunning() })
		if after := s.identify(); after != before {
			t.Fatalf("%s: got %+v, want %+v", act, after, before)
		}
		s.waitUntil("the guest counts on", func() bool { return s.guestCounter(before.uuid) > count })
	}

	s.run("systemctl stop " + before.unit)
	s.waitUntil("a guest that its user has not stopped is started again", func() bool { return s.isGuestRunning() && s.identify().qemu != before.qemu })
	if out := s.run("vmctl events"); !strings.Contains(out, "ended-outside") {
		t.Errorf("no event explains why the guest was restarted:\n%s", out)
	}
	s.run("vmctl vm kill web")
	if out := s.run("systemctl list-units --all --plain --no-legend 'vmctl-guest-*'"); strings.Contains(out, before.unit) {
		t.Errorf("the unit was left behind:\n%s", out)
	}

	s.checkWitness()

	s.addNofailPool()
	s.run("vmctl vm start web")
	s.checkPoweroff()
}

// service is a test fixture: a container host whose agent runs as a systemd service.
type service struct {
	*testing.T
	host *container.Host
}

func newService(t *testing.T) service {
	t.Helper()
	root, err := filepath.Abs("../../..")
	if err != nil {
		t.Fatal(err)
	}
	built, err := packages.Build(t.Context(), packages.BuildOptions{ModuleRoot: root, Version: "0.2.0", OutputDir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	tree, err := container.BuildQEMUHostRootFS(t.Context(), filepath.Join(root, ".cache", "systemd"), container.Debian12)
	if err != nil {
		t.Fatal(err)
	}
	l, err := lab.New(t.Context(), "", t.Logf)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := l.Close(); err != nil {
			t.Error(err)
		}
	})
	h := &container.Host{Host: l.A, RootFS: tree}
	// Make the journal persistent, so that the test can read it after the host has shut down.
	if err := os.MkdirAll(filepath.Join(h.OverlayUpperDir(), "var/log/journal"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := h.BootAndInstallVmctl(t.Context(), built.Deb); err != nil {
		t.Fatal(err)
	}
	if err := h.CopyFile(t.Context(), filepath.Join(root, "vm/testdata/boot/kernel.bin"), "/root/kernel"); err != nil {
		t.Fatal(err)
	}
	return service{t, h}
}

func (s service) run(script string) string {
	s.Helper()
	out, err := s.host.RunShellf(s.Context(), "%s", script)
	if err != nil {
		s.Fatal(err)
	}
	return out
}

func (s service) waitUntil(what string, done func() bool) {
	s.Helper()
	if err := lab.Eventually(s.Context(), waitTimeout, func() error {
		if !done() {
			return fmt.Errorf("waited in vain: %s", what)
		}
		return nil
	}); err != nil {
		s.Fatal(err, s.run("journalctl --no-pager -n 60"))
	}
}

func (s service) isGuestRunning() bool {
	out, err := s.host.RunCommand(s.Context(), "vmctl", "vm", "show", "web", "--output", "json")
	var shown struct {
		State string `json:"state"`
	}
	return err == nil && json.Unmarshal([]byte(out), &shown) == nil && shown.State == "running"
}

func (s service) agentPID() int {
	pid, _ := strconv.Atoi(strings.TrimSpace(s.run("systemctl show vmctl --property MainPID --value")))
	return pid
}

// guestIdentity holds what must not change when the agent restarts.
type guestIdentity struct {
	uuid, unit  string
	guard, qemu int
}

// identify returns the properties of the guest "web" that an agent restart must not change. It
// reads the systemd unit from the processes' cgroups in /proc, not from what the agent reports.
func (s service) identify() guestIdentity {
	s.Helper()
	var shown struct {
		UUID string `json:"uuid"`
		PID  int    `json:"pid"`
	}
	if err := json.Unmarshal([]byte(s.run("vmctl vm show web --output json")), &shown); err != nil {
		s.Fatal(err)
	}
	id := guestIdentity{uuid: shown.UUID, qemu: shown.PID}
	id.guard, _ = strconv.Atoi(strings.TrimSpace(s.run(fmt.Sprintf("ps -o ppid= -p %d", id.qemu))))
	units := map[string]bool{}
	for _, pid := range []int{id.guard, id.qemu} {
		for line := range strings.Lines(s.run(fmt.Sprintf("cat /proc/%d/cgroup", pid))) {
			if name := filepath.Base(strings.TrimSpace(line)); strings.HasSuffix(name, ".service") {
				units[name] = true
				id.unit = name
			}
		}
	}
	if len(units) != 1 {
		s.Errorf("guard and QEMU are in %v", units)
	}
	return id
}

// guestCounter returns the latest complete counter value in the guest's serial log.
func (s service) guestCounter(uuid string) int64 {
	fields := strings.Fields(s.run("tail -n 2 /var/lib/vmctl/guests/" + uuid + "/serial.log"))
	if len(fields) == 0 {
		return 0
	}
	n, _ := strconv.ParseInt(fields[0], 16, 64)
	return n
}

// checkWitness enrolls the host's cluster with the packaged witness service, and again after a
// restart of that service. The witness must run as an unprivileged user.
func (s service) checkWitness() {
	s.Helper()
	s.run("systemctl start vmctl-witness; vmctl cluster init shop")
	for range 2 {
		s.run("vmctl witness add 127.0.0.1:7441 --token $(vmctl witness token); vmctl witness remove; systemctl restart vmctl-witness")
	}
	if user := strings.TrimSpace(s.run("ps -o user= -p $(systemctl show vmctl-witness --property MainPID --value)")); user == "root" {
		s.Error("the witness runs as root")
	}
	if log := s.run("journalctl --no-pager -o cat -u vmctl-witness"); strings.Contains(log, "level=ERROR") || strings.Contains(log, "level=WARN") {
		s.Errorf("the witness complains:\n%s", log)
	}
}

// addNofailPool starts a stand-in for a storage service, and adds a pool on a mount that systemd orders
// before nothing.
func (s service) addNofailPool() {
	s.Helper()
	s.run(`{ echo '[Service]'; echo 'ExecStart=/bin/sleep infinity'; } >/etc/systemd/system/iscsid.service
		mkdir -p /srv/disk /srv/my-pool; ln -s my-pool /srv/link
		echo '/srv/disk /srv/my-pool none bind,nofail,_netdev' >>/etc/fstab; systemctl daemon-reload; systemctl start /srv/my-pool
		vmctl pool add nas dir:/srv/link`)
	s.waitUntil("doctor confirms the order", func() bool {
		return strings.Contains(s.run("vmctl doctor || true"), "the agent stops before pool nas (mounted at /srv/my-pool)")
	})
	s.run("systemctl daemon-reload; systemctl isolate multi-user.target; systemctl start /srv/my-pool iscsid") // the order outlasts both
}

// checkPoweroff powers the host off and checks that the agent shut its guests down before it
// exited.
func (s service) checkPoweroff() {
	s.Helper()
	s.run("systemctl poweroff")
	select {
	case <-s.host.AgentExited():
	case <-time.After(waitTimeout):
		s.Fatal("the host does not end")
	}
	journalDir := filepath.Join(s.host.OverlayUpperDir(), "var/log/journal")
	journal, err := exec.CommandContext(s.Context(), "journalctl", "--no-pager", "-o", "cat", "-D", journalDir).CombinedOutput()
	if err != nil {
		s.Fatalf("read the journal: %v\n%s", err, journal)
	}
	// The order of the messages shows that the agent stopped the guest by its ACPI power button,
	// and that systemd did not kill it.
	last := -1
	for _, message := range []string{"this node shuts down together with its host", "web was stopped because this node shuts down (guest)",
		"guests moved to other nodes: 0; stopped: 1; still running: 0",
		"Stopped vmctl.service", "Stopped vmctl-storage.service", "Unmounting srv-my\\x2dpool.mount"} {
		at := bytes.LastIndex(journal, []byte(message))
		if at <= last {
			s.Errorf("%q is at %d of the journal, what comes before it at %d:\n%s", message, at, last, journal[max(0, len(journal)-6000):])
		}
		last = at
	}
	if bytes.Index(journal, []byte("Stopping iscsid.service")) < bytes.LastIndex(journal, []byte("Stopped vmctl.service")) {
		s.Errorf("a storage service stopped before the agent:\n%s", journal[max(0, len(journal)-6000):])
	}
	if bytes.Contains(journal, []byte("vmctl.service: State 'stop-sigterm' timed out")) {
		s.Error("systemd did not give the agent the time it asked for")
	}
}
