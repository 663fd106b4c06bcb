package e2e

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/store/needtest"
)

var (
	binary string
	files  lab.GuestBootFiles
)

// release shows that a regression test fails on the release that had the bug.
var release = flag.Bool("release", false, "run the latest release in place of the current version")

func TestMain(m *testing.M) {
	flag.Parse()
	code, err := buildAndRun(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, "e2e:", err)
		code = 1
	}
	os.Exit(code)
}

// buildAndRun builds vmctl and the test guest, and runs the tests.
func buildAndRun(m *testing.M) (int, error) {
	if !needtest.HasLab() {
		return m.Run(), nil // each test names what it lacks
	}
	ctx := context.Background()
	root, err := filepath.Abs("../..")
	if err != nil {
		return 1, err
	}
	dir, err := os.MkdirTemp("", "vmctl-e2e-")
	if err != nil {
		return 1, err
	}
	defer os.RemoveAll(dir)
	if binary, files, err = lab.BuildVmctlAndGuest(ctx, root, dir); err != nil {
		return 1, err
	}
	if *release {
		if binary, err = lab.LatestRelease.BuildVmctl(ctx, root); err != nil {
			return 1, err
		}
	}
	if err := sharedLabs.init(); err != nil {
		return 1, err
	}
	return m.Run(), nil
}

// testbed is a lab with the test guest running on host A, and a recorder that watches the guest for
// split brain and corruption.
type testbed struct {
	*lab.Lab
	A, B              *lab.Host // the guest's owner at the start of the test, and its peer
	t                 *testing.T
	kind              *labKind
	disposable        bool   // the lab is destroyed after this test
	vm                api.VM // the guest at the start of the test
	recorder          *lab.SplitBrainDetector
	initial           lab.GuestStatus
	lastSynced        api.VM // the guest's API state when its replica was last seen in sync
	webhook           *lab.WebhookReceiver
	began             time.Time
	logOffsets        map[*lab.Host]int // size of each host's log at the start of the test
	baselineProcesses []string          // process kinds on owner, peer and witness in the new lab
	undo              [][]string        // vmctl commands that revert the test's changes
	// recovered is a time at or after the guest's last recovery (a failover or restart).
	recovered time.Time
	reusable  bool // the lab is clean and can go to another test
}

// newTestbed returns a fresh lab whose guest is created with the given flags. Tests that depend on
// a qcow2 disk need a fresh lab, because a replica's disks are raw, and so are a guest's disks
// after a failover.
func newTestbed(t *testing.T, flags ...string) *testbed {
	t.Helper()
	return disposableTestbed(t, &labKind{prepare: prepareNothing, flags: flags})
}

// create forms a cluster, starts the guest on A, and waits until the guest responds and, if it is
// protected, its replica is in sync.
func (b *testbed) create() {
	b.t.Helper()
	ctx := b.t.Context()
	var err error
	b.Lab, err = lab.New(ctx, binary, b.t.Logf)
	b.must(err)
	b.A, b.B = b.Lab.A, b.Lab.B
	b.begin()
	b.webhook, err = b.StartWebhookReceiver()
	b.must(err)
	b.must(b.kind.prepare(b.Lab))
	b.must(b.FormCluster(ctx))
	if b.kind.configure != nil {
		b.kind.configure(b)
	}
	files := files
	if b.kind.extraData > 0 {
		files.Disk, err = files.CopyDiskWithRandomData(ctx, b.Lab.Dir, b.kind.extraData)
		b.must(err)
	}
	b.vm, err = b.A.CreateGuest(ctx, files, b.kind.flags...)
	b.must(err)
	b.watch()
	if b.disposable {
		return
	}
	if r := b.lastSynced.Replica.Resync; r == nil || r.Kind != api.ResyncFull || r.TotalBytes < 64<<20 {
		b.t.Errorf("the initial sync: %+v", r)
	}
	if b.vm.Protection.Level == "resume" {
		b.waitForStandby(b.A, b.B)
	}
	for _, h := range b.roles() {
		b.baselineProcesses = append(b.baselineProcesses, b.processKinds(h))
	}
}

// begin records the start time and log offsets of the test, and checks the hosts' logs for races
// and panics when the test ends.
func (b *testbed) begin() {
	b.began, b.logOffsets = time.Now(), map[*lab.Host]int{}
	for _, h := range b.Hosts() {
		if info, err := os.Stat(h.AgentLogPath()); err == nil {
			b.logOffsets[h] = int(info.Size())
		}
	}
	b.t.Cleanup(func() {
		for _, h := range b.Hosts() {
			if log := b.logOf(h); bytes.Contains(log, []byte("DATA RACE")) || bytes.Contains(log, []byte("panic:")) {
				b.t.Errorf("%s has a race or a panic in its log", h.Name)
			}
		}
	})
}

// watch starts the recorder, which fails the test on split brain or corruption. watch then waits
// until the guest responds and, if the guest is protected, until its replica is up to date.
func (b *testbed) watch() {
	b.t.Helper()
	ctx := b.t.Context()
	var err error
	b.recorder, err = b.StartSplitBrainDetector(context.WithoutCancel(ctx), b.vm.UUID)
	b.must(err)
	b.t.Cleanup(func() {
		for _, violation := range b.recorder.Stop() {
			b.t.Error("the guest ran twice or is corrupt:", violation)
		}
		for _, text := range b.recorder.BenignVCPUOverlaps() {
			b.t.Log("benign vCPU overlap: ", text)
		}
	})
	b.initial, err = b.WaitForGuestResponse(ctx, 3*time.Minute) // several emulated guests may be booting at once
	b.must(err)
	b.waitForRecordAfter(b.began) // the first UDP status record may arrive after the first HTTP response
	if b.vm.Protection.Level != "none" {
		b.lastSynced, err = b.A.WaitForGuestState(ctx, time.Minute, lab.ReplicaSyncedSince(time.Now()))
		b.must(err)
	}
}

// close removes the lab and stops the webhook.
func (b *testbed) close() error {
	if b.webhook != nil {
		b.webhook.Close()
	}
	if b.Lab == nil {
		return nil
	}
	return b.Lab.Close()
}

// logOf returns what a host has logged since the test began.
func (b *testbed) logOf(h *lab.Host) []byte {
	return lab.ReadFileFrom(h.AgentLogPath(), int64(b.logOffsets[h]))
}

func (b *testbed) must(err error) {
	b.t.Helper()
	if err != nil {
		b.t.Fatal(err)
	}
}

// waitSynced waits until owner reports that the replica is in sync, and stores the reported guest
// state in lastSynced.
func (b *testbed) waitSynced(owner *lab.Host) api.VM {
	b.t.Helper()
	v, err := owner.WaitForGuestState(b.t.Context(), time.Minute, lab.ReplicaSynced)
	b.must(err)
	b.lastSynced = v
	return v
}

// expectResumed checks that the guest resumed on a host after the given time. The guest must not
// have rebooted, its state must be no older than its last checkpoint, its step counter must
// advance, and its memory and disks must be intact.
func (b *testbed) expectResumed(on *lab.Host, after time.Time) lab.GuestRunPeriod {
	b.t.Helper()
	runPeriod, err := b.recorder.WaitForGuestRunningOn(b.t.Context(), on.Name, after, 30*time.Second)
	b.must(err)
	status, err := b.WaitForGuestResponse(b.t.Context(), 10*time.Second)
	b.must(err)
	if status.Token != b.initial.Token || status.Broken || status.Counter < runPeriod.FirstStep {
		b.t.Fatalf("the guest was restarted or is corrupt: first %+v, now %+v", b.initial, status)
	}
	if minCounter := b.recorder.WorkloadStepCountAt(b.lastSynced.Checkpoint.Time.Time); runPeriod.FirstStep < minCounter {
		b.t.Errorf("the guest resumed at counter %d, but checkpoint %d has counter %d", runPeriod.FirstStep, b.lastSynced.Checkpoint.Sequence, minCounter)
	}
	found, err := on.VerifyRunningGuestDisks(b.t.Context(), b.vm.UUID)
	b.must(err)
	b.t.Logf("the guest's disks on %s: %s", on.Name, found)
	return runPeriod
}

// expectNoFailover checks that host B has noticed the loss of the owner, and has not started the
// guest long after a failover would have been due. B uses the same clock as the test, so a slow
// machine does not shorten the wait.
func (b *testbed) expectNoFailover() {
	b.t.Helper()
	b.waitForAlarm(b.B, "peer-lost", true)
	time.Sleep(4 * time.Second)
	if pid := b.B.ActiveQEMUPID(b.t.Context(), b.vm.UUID); pid != 0 {
		b.t.Errorf("b has started the guest, process %d", pid)
	}
}

// dumpDiagnostics logs, after a test failure, the hosts' logs, the guest's console or, if that is
// empty, its vCPU registers, the notifications, and when the guest ran on which host.
func (b *testbed) dumpDiagnostics() {
	for _, h := range b.Hosts() {
		b.t.Logf("--- log of %s\n%s", h.Name, lab.LastLines(b.logOf(h), 40))
		if console := h.SerialLogTail(b.vm.UUID); console != "" {
			b.t.Logf("--- the guest's console on %s\n%s", h.Name, console)
		} else if ctx := context.Background(); b.vm.UUID != "" && h.ActiveQEMUPID(ctx, b.vm.UUID) != 0 {
			vcpus, err := h.KillAgentAndDumpVCPUs(ctx, b.vm.UUID)
			b.t.Logf("--- the guest's console on %s is empty; its vCPUs (error: %v)\n%s", h.Name, err, vcpus)
		}
	}
	if b.webhook != nil {
		b.t.Logf("--- told %q", b.webhook.Notifications())
	}
	if b.recorder != nil {
		b.t.Logf("--- stints %+v", b.recorder.GuestRunPeriods())
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
