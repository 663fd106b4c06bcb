package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestRestartLevel protects only the guest's two disks, one of them qcow2. After a power cut the
// guest must boot on the peer and find every record that it wrote.
func TestRestartLevel(t *testing.T) {
	b := newTestbed(t, "--protection", "restart", "--disk", "size=16M,format=qcow2")
	working := b.waitForRecordAfter(time.Now())
	working.Counter += lab.WorkloadStepsPerSecond
	b.waitForProgress(working) // two seconds of work, so that there are records to lose
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	_, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.B.Name, cut, time.Minute)
	b.must(err)
	status, err := b.WaitForGuestResponse(t.Context(), 10*time.Second)
	b.must(err)
	if status.Token == b.initial.Token || status.Boots != b.initial.Boots+1 || status.Broken {
		t.Errorf("first %+v, on b %+v", b.initial, status)
	}
	found, err := b.B.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Log("the guest's disks on b:", found)
	b.verifyDisksAtRest(b.A)
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
}

// TestMaintenance switches the guest over and back. The guest must lose no work, and a node in
// maintenance must refuse new guests.
func TestMaintenance(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	for round, pair := range [][2]*lab.Host{{b.A, b.B}, {b.B, b.A}} {
		from, to := pair[0], pair[1]
		v := b.waitSynced(from)
		began := time.Now()
		out, err := from.RunVmctl(t.Context(), "node", "maintenance", "on")
		b.must(err)
		if !strings.Contains(out, "continues on "+to.Name) {
			t.Errorf("round %d: %s", round, out)
		}
		runPeriod := b.expectResumed(to, began)
		runPeriods := b.recorder.GuestRunPeriods()
		if before := runPeriods[len(runPeriods)-2]; runPeriod.FirstStep <= before.LastStep {
			t.Errorf("round %d: work was lost or repeated: counter %d on the source, %d on the destination", round, before.LastStep, runPeriod.FirstStep)
		} else {
			downtime := runPeriod.FirstSeen.Sub(before.LastSeen).Round(time.Millisecond)
			t.Logf("round %d: downtime %v, the counter went from %d to %d", round, downtime, before.LastStep, runPeriod.FirstStep)
		}
		if now := b.waitSynced(to); now.Epoch != v.Epoch+1 {
			t.Errorf("round %d: epoch %d after %d", round, now.Epoch, v.Epoch)
		}
		b.expectPartialResync(from, to, began)
		if _, err := from.RunVmctl(t.Context(), "vm", "create", "other"); err == nil {
			t.Error("a guest was created on a node in maintenance")
		}
		_, err = from.RunVmctl(t.Context(), "node", "maintenance", "off")
		b.must(err)
	}
}

// expectPartialResync checks that the disks left behind by a switchover became the replica: no
// diverged disks are retained, and the resync is partial.
func (b *testbed) expectPartialResync(from, to *lab.Host, since time.Time) {
	b.t.Helper()
	lastMessage := func(h *lab.Host, kind string) (text string) {
		b.must(h.API().Events(b.t.Context(), api.EventFilter{Since: since}, func(e api.Event) error {
			if e.Kind == kind {
				text = e.Message
			}
			return nil
		}))
		return text
	}
	if text := lastMessage(from, "disks-kept"); text != "" {
		b.t.Error(text)
	}
	text := lastMessage(to, "replica-synced")
	b.t.Logf("the resync after the switchover: %s", text)
	if text == "" || strings.Contains(text, "all ") {
		b.t.Errorf("the resync is not partial: %q", text)
	}
}

// TestVerify silently corrupts one byte of the replica. `vm verify` must detect it, outdate and
// repair the replica while the guest runs, and the guest must then fail over.
func TestVerify(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	out, err := b.A.RunVmctl(t.Context(), "vm", "verify", lab.GuestName)
	b.must(err)
	if !strings.Contains(out, "equal") {
		t.Errorf("an identical replica: %s", out)
	}
	disks, err := filepath.Glob(filepath.Join(b.B.StateDir(), "guests", b.vm.UUID, "disks", "*.raw"))
	b.must(err)
	if len(disks) == 0 {
		t.Fatal("the replica has no disks")
	}
	corrupted, at := corruptByte(t, b.B, disks[0], 5000)
	began := time.Now()
	// The peer forwards the request to the owner.
	out, err = b.B.RunVmctl(t.Context(), "--output", "json", "vm", "verify", lab.GuestName)
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != 1 {
		t.Fatalf("a replica that differs: %v\n%s", err, out)
	}
	lines := strings.Split(strings.TrimSpace(out), "\n")
	var v api.ReplicaVerification
	b.must(json.Unmarshal([]byte(lines[len(lines)-1]), &v))
	if v.State != api.VerifyRepaired || v.DifferedBytes == 0 || v.RepairedBytes == 0 {
		t.Errorf("the outcome: %+v", v)
	}
	t.Logf("repaired %v after the request: %s", time.Since(began).Round(time.Millisecond), lines[len(lines)-1])
	if now := readByte(t, disks[0], at); now == corrupted {
		t.Error("the corrupted byte was not repaired")
	}
	events, err := b.A.RunVmctl(t.Context(), "events", "--since", time.Since(b.began).String())
	b.must(err)
	for _, kind := range []string{"replica-differed ", "replica-repaired", "replica-differed-over"} {
		if !strings.Contains(events, kind) {
			t.Errorf("no event %s in\n%s", kind, events)
		}
	}
	shown := b.waitSynced(b.A)
	if shown.Verified == nil || shown.Verified.State != api.VerifyRepaired {
		t.Errorf("vm show has %+v", shown.Verified)
	}
	_, err = b.A.RunVmctl(t.Context(), "vm", "verify", lab.GuestName)
	b.must(err)
	b.lastSynced, err = b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)
	cut := b.powerCut(b.A)
	b.expectResumed(b.B, cut)
}

// corruptByte changes a byte near the end of a replica's disk, where the guest does not write. Like a failing drive, it raises no
// event and leaves the modification time, either of which would have the agent rebuild the replica at once.
func corruptByte(t *testing.T, partner *lab.Host, path string, beforeEnd int64) (corrupted byte, at int64) {
	t.Helper()
	defer suspendAgent(t, partner)()
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		t.Fatal(err)
	}

	image, err := syscall.Mmap(int(file.Fd()), 0, int(info.Size()), syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_SHARED)
	if err != nil {
		t.Fatal(err)
	}
	at = info.Size() - beforeEnd
	image[at] ^= 0x55
	corrupted = image[at]

	err = errors.Join(syscall.Munmap(image), os.Chtimes(path, time.Now(), info.ModTime()))
	if err != nil {
		t.Fatal(err)
	}
	return corrupted, at
}

// suspendAgent returns once no thread of a host's agent runs.
func suspendAgent(t *testing.T, h *lab.Host) (resume func()) {
	t.Helper()
	err := h.SignalAgent(syscall.SIGSTOP)
	if err != nil {
		t.Fatal(err)
	}

	err = lab.Eventually(t.Context(), time.Second, func() error {
		threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", h.AgentProcess().Pid))
		for _, thread := range threads {
			status, _ := os.ReadFile(thread)
			if !strings.Contains(string(status), "State:\tT") {
				return errors.New("the agent still runs")
			}
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
	return func() { _ = h.SignalAgent(syscall.SIGCONT) } // the test fails without its agent
}

func readByte(t *testing.T, path string, at int64) byte {
	t.Helper()
	file, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	var p [1]byte
	if _, err := file.ReadAt(p[:], at); err != nil {
		t.Fatal(err)
	}
	return p[0]
}

// expectTracking checks that dirty pages are tracked by the given method and that no write was
// missed. Neither the agent's audit of all guest memory nor a comparison with the replica may find
// a wrong page.
func (b *testbed) expectTracking(on *lab.Host, method string) {
	b.t.Helper()
	b.waitSynced(on)
	lines := strings.Split(strings.TrimSpace(b.cli(on, "--output json vm verify "+lab.GuestName)), "\n")
	var found api.ReplicaVerification
	b.must(json.Unmarshal([]byte(lines[len(lines)-1]), &found))
	if found.State != api.VerifyEqual || found.MemoryComparedBytes < 16<<20 {
		b.t.Errorf("verified: %+v", found)
	}
	if p := b.waitSynced(on).Protection; !strings.HasPrefix(p.DirtyTracking, method) {
		b.t.Errorf("the dirty tracking method is %q: %s", p.DirtyTracking, p.DirtyTrackingReason)
	}
}

// restartAgent kills and restarts a host's agent, and waits until the new agent has adopted the
// guest and taken a checkpoint.
func (b *testbed) restartAgent(h *lab.Host) {
	b.t.Helper()
	killed := b.killAgent(h)
	b.must(h.StartAgent(b.t.Context()))
	_, err := h.WaitForGuestState(b.t.Context(), time.Minute, lab.ReplicaSyncedSince(killed))
	b.must(err)
}

// TestDirtyTracking checks that tracking survives an agent restart, so that the new agent sends
// only changed pages.
func TestDirtyTracking(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.expectTracking(b.A, "uffd")
	image := func() string {
		paths, _ := filepath.Glob(b.B.GuestRAMDir() + "/*.ram")
		return strings.Join(paths, " ")
	}
	before := image()
	b.restartAgent(b.A)
	if b.expectTracking(b.A, "uffd"); image() != before {
		t.Errorf("the replica received a new full image: %s, previously %s", image(), before)
	}
}

// TestOutputBuffering cuts the power of a guest with output buffering, and checks that the resumed
// guest has not forgotten any output that a client received. As a control, the guest must forget
// output with checkpoints alone.
func TestOutputBuffering(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	b.onReset("vm", "set", lab.GuestName, "--protection", "resume", "--interval", "0.5")
	for _, level := range []string{"ft", "ft", "resume"} {
		_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--protection", level, "--interval", "4")
		b.must(err)
		b.waitSynced(b.A)
		v, err := b.A.WaitForGuestState(t.Context(), 20*time.Second, func(v api.VM) error {
			if buffered := v.Protection.Output; (buffered != nil && buffered.MedianMS > 0) != (level == "ft") {
				return errors.New("its output is held, or not, against its level")
			}
			return nil
		})
		b.must(err)
		_, err = b.A.WaitForGuestState(t.Context(), 20*time.Second, func(v api.VM) error {
			last, _, _ := b.recorder.LastGuestStatus()
			if level == "resume" && last.Counter < b.recorder.WorkloadStepCountAt(v.Checkpoint.Time.Time)+lab.WorkloadStepsPerSecond {
				return errors.New("it has done little since its last checkpoint")
			}
			return nil
		})
		b.must(err)
		cut := b.powerCut(b.A)
		runPeriod := b.expectResumed(b.B, cut)
		runPeriods := b.recorder.GuestRunPeriods()
		last := runPeriods[len(runPeriods)-2].LastStep
		t.Logf("%s: %+v; received up to counter %d, resumed at %d", level, v.Protection.Output, last, runPeriod.FirstStep)
		if buffered := runPeriod.FirstStep > last; buffered != (level == "ft") {
			t.Errorf("%s: the guest resumed at %d, but %d had been received", level, runPeriod.FirstStep, last)
		}
		b.must(b.A.PowerOn(t.Context()))
		b.swap()
		b.waitSynced(b.A)
	}
}
