//go:build long

package newest

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/store/needtest"
)

// patience limits each wait for emulated guests on a busy machine.
const patience = 3 * time.Minute

var root, binary string

func TestMain(m *testing.M) {
	code, err := buildAndRun(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, "newest:", err)
		code = 1
	}
	os.Exit(code)
}

func buildAndRun(m *testing.M) (int, error) {
	if !needtest.HasLab() {
		return m.Run(), nil // each test names what it lacks
	}

	dir, err := os.MkdirTemp("", "vmctl-newest-")
	if err != nil {
		return 1, err
	}
	defer os.RemoveAll(dir)

	root, err = filepath.Abs("../../..")
	if err != nil {
		return 1, err
	}
	binary, err = lab.BuildVmctl(context.Background(), root, dir)
	if err != nil {
		return 1, err
	}
	return m.Run(), nil
}

// site is a test fixture: a pair with a witness.
type site struct {
	*lab.Lab
	t      *testing.T
	newest string // the path of QEMU
}

// newSite returns a site whose hosts are off, and have this machine's QEMU.
func newSite(t *testing.T) *site {
	qemu := os.Getenv("VMCTL_NEWEST_QEMU")
	needtest.That(t, qemu != "", "VMCTL_NEWEST_QEMU, as `make newest` sets it")
	needtest.Lab(t)
	needtest.Programs(t, "swtpm", "xorriso")

	l, err := lab.New(t.Context(), binary, t.Logf)
	if err != nil {
		t.Fatal(err)
	}
	s := &site{Lab: l, t: t, newest: qemu}
	t.Cleanup(s.close)
	return s
}

func (s *site) close() {
	if s.t.Failed() {
		for _, h := range s.Nodes() {
			status, _ := h.RunVmctl(context.Background(), "status") // the host may be off
			s.t.Log(status)
			s.t.Logf("the log of host %s:\n%s", h.Name, lab.TailFile(h.AgentLogPath(), 100))
		}
	}
	s.must(s.Close())
}

func (s *site) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *site) form() {
	s.t.Helper()
	s.must(s.FormCluster(s.t.Context()))
	s.run(s.A, "ha timing 10s")
}

// installNewest takes effect when the host's agent starts.
func (s *site) installNewest(h *lab.Host) {
	s.t.Helper()
	h.DisableQEMUSandbox = true // the unpacked QEMU mounts its modules

	// An older SeaBIOS hangs at a CD drive, so QEMU gets the one that came with it.
	const script = `own=/usr/share/seabios/; exec %s "${@//$own/%s$own}"`
	s.must(h.InstallScript("qemu-system-x86_64", fmt.Sprintf(script, s.newest, s.tree())))
}

// tree returns the directory into which the newest QEMU is unpacked.
func (s *site) tree() string {
	return filepath.Join(filepath.Dir(filepath.Dir(s.newest)), "tree")
}

func (s *site) upgrade(h *lab.Host) {
	s.t.Helper()
	s.installNewest(h)
	s.must(h.SignalAgent(syscall.SIGTERM))
	<-h.AgentExited()
	s.must(h.StartAgent(s.t.Context()))
}

// run runs vmctl with the words of line, followed by further arguments.
func (s *site) run(h *lab.Host, line string, further ...string) string {
	s.t.Helper()
	began := time.Now()
	out, err := h.RunVmctl(s.t.Context(), append(strings.Fields(line), further...)...)
	s.t.Logf("%s# vmctl %s (%.1f s)", h.Name, line, time.Since(began).Seconds())
	s.must(err)
	return out
}

// await waits until the guest runs on h and fulfils the conditions.
func (s *site) await(h *lab.Host, guest string, conditions ...func(api.VM) error) (v api.VM) {
	s.t.Helper()
	s.must(lab.Eventually(s.t.Context(), patience, func() (err error) {
		v, err = h.API().VM(s.t.Context(), guest)
		if err != nil {
			return err
		}
		if v.Owner != h.Name || v.State != "running" {
			return fmt.Errorf("%s is %s on host %s: %s", guest, v.State, v.Owner, v.Reason)
		}

		for _, condition := range conditions {
			err := condition(v)
			if err != nil {
				return fmt.Errorf("%s: %w", guest, err)
			}
		}
		return nil
	}))
	return v
}

// awaitProtection waits until a failover would keep all that the guest has done so far.
func (s *site) awaitProtection(h *lab.Host, guest string) api.VM {
	s.t.Helper()
	return s.await(h, guest, lab.ReplicaSyncedSince(time.Now()), hasItsLevel)
}

func hasItsLevel(v api.VM) error {
	if v.Protection.Now != v.Protection.Level {
		return fmt.Errorf("it is protected as %s", v.Protection.Now)
	}
	if !v.Protection.Resumes() {
		return nil
	}
	if v.Replica.Trial == nil || v.Replica.Trial.State != api.TrialLoads {
		return fmt.Errorf("its state is not known to load: %+v", v.Replica.Trial)
	}
	return lab.StandbyQEMUReady(v)
}

var escapeSequence = regexp.MustCompile(`\x1b\[[0-9;=]*[A-Za-z]`)

// awaitSerial waits until the guest's console has printed text after the given offset.
func (s *site) awaitSerial(v api.VM, offset int, text string) {
	s.t.Helper()
	s.must(lab.Eventually(s.t.Context(), patience, func() error {
		output := escapeSequence.ReplaceAll(lab.ReadFileFrom(v.SerialLog, int64(offset)), nil)
		if !strings.Contains(string(output), text) {
			return fmt.Errorf("%s does not print %q:\n%s", v.Name, text, lab.LastLines(output, 15))
		}
		return nil
	}))
}

// expectNewest fails unless the newest QEMU runs the guest.
func (s *site) expectNewest(v api.VM) {
	s.t.Helper()
	if !lab.FileContains(fmt.Sprintf("/proc/%d/cmdline", v.PID), s.tree()) {
		s.t.Errorf("%s does not run on the QEMU in %s", v.Name, s.tree())
	}
}
