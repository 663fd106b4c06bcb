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
	"vmctl/node/e2e/lab"
)

var (
	binary string
	files  lab.GuestFiles
)

// release is used to show that a regression test fails on the release that had the bug.
var release = flag.String("release", "", "run the vmctl of this commit in place of the current one")

func TestMain(m *testing.M) {
	flag.Parse()
	code, err := prepare(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, "e2e:", err)
		code = 1
	}
	os.Exit(code)
}

// buildAndRun builds vmctl and the test guest, and runs the tests.
func prepare(m *testing.M) (int, error) {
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
	if binary, files, err = lab.Build(ctx, root, dir); err != nil {
		return 1, err
	}
	if *release != "" {
		if binary, err = lab.Release(*release).Binary(ctx, root); err != nil {
			return 1, err
		}
	}
	if err := shared.open(); err != nil {
		return 1, err
	}
	return m.Run(), nil
}

// testbed is a lab with the test guest running on A and a recorder watching it.
type bench struct {
	*lab.Lab
	A, B     *lab.Host // the guest's owner at the start of the test, and its peer
	t        *testing.T
	kind     *kind
	last     bool   // the lab is destroyed after this test
	vm       api.VM // the guest at the start of the test
	recorder *lab.Recorder
	first    lab.Proof
	saved    api.VM // the guest when its replica was last seen in sync
	ear      *lab.Ear
	began    time.Time
	logged   map[*lab.Host]int // size of each host's log at the start of the test
	census   []string          // process kinds on owner, peer and witness in the new lab
	undo     [][]string        // vmctl commands that revert the test's changes
	// recovered is an upper bound for the time of the guest's last recovery.
	recovered time.Time
	mended    bool // the lab is clean and can go to another test
}

// newTestbed returns a fresh lab whose guest is created with the given flags. Tests that depend on
// a qcow2 disk need a fresh lab, because a replica's disks are raw, and so are a guest's disks
// after a failover.
func newBench(t *testing.T, flags ...string) *bench {
	t.Helper()
	return lastBench(t, &kind{prepare: plain, flags: flags})
}

// create forms a cluster, starts the guest on A, and waits until the guest responds and, if it is
// protected, its replica is in sync.
func (b *bench) form() {
	b.t.Helper()
	ctx := b.t.Context()
	var err error
	b.Lab, err = lab.New(ctx, binary, b.t.Logf)
	b.must(err)
	b.A, b.B = b.Lab.A, b.Lab.B
	b.begin()
	b.ear, err = b.Hear()
	b.must(err)
	b.must(b.kind.prepare(b.Lab))
	b.must(b.Form(ctx))
	files := files
	if b.kind.load > 0 {
		files.Disk, err = files.LadenDisk(ctx, b.Lab.Dir, b.kind.load)
		b.must(err)
	}
	b.vm, err = b.A.CreateGuest(ctx, files, b.kind.flags...)
	b.must(err)
	b.watch()
	if b.last {
		return
	}
	if r := b.saved.Replica.Resync; r == nil || r.Kind != api.ResyncFull || r.TotalBytes < 64<<20 {
		b.t.Errorf("the first copy: %+v", r)
	}
	if b.vm.Protection.Level == "resume" {
		b.standby(b.A, b.B)
	}
	for _, h := range b.roles() {
		b.census = append(b.census, b.kinds(h))
	}
}

// begin records the start time and log offsets of the test, and checks the hosts' logs for races
// and panics when the test ends.
func (b *bench) begin() {
	b.began, b.logged = time.Now(), map[*lab.Host]int{}
	for _, h := range b.Hosts() {
		if info, err := os.Stat(h.LogFile()); err == nil {
			b.logged[h] = int(info.Size())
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

// watch starts the recorder, which fails the test on any violation. It waits until the guest
// responds and, if it is protected, its replica is up to date.
func (b *bench) watch() {
	b.t.Helper()
	ctx := b.t.Context()
	var err error
	b.recorder, err = b.Record(context.WithoutCancel(ctx), b.vm.UUID)
	b.must(err)
	b.t.Cleanup(func() {
		for _, overlap := range b.recorder.Stop() {
			b.t.Error("the guest ran twice, or is broken:", overlap)
		}
		for _, text := range b.recorder.Started() {
			b.t.Log("no second execution: ", text)
		}
	})
	b.first, err = b.WaitAnswer(ctx, 3*time.Minute) // several emulated guests may be booting at once
	b.must(err)
	b.heardSince(b.began) // tests need a first record, which may follow the first response
	if b.vm.Protection.Level != "none" {
		b.saved, err = b.A.WaitState(ctx, time.Minute, lab.SyncedSince(time.Now()))
		b.must(err)
	}
}

// close removes the lab and stops the webhook.
func (b *bench) close() error {
	if b.ear != nil {
		b.ear.Close()
	}
	if b.Lab == nil {
		return nil
	}
	return b.Lab.Close()
}

// logOf returns what a host has logged since the test began.
func (b *bench) logOf(h *lab.Host) []byte { return lab.Since(h.LogFile(), int64(b.logged[h])) }

func (b *bench) must(err error) {
	b.t.Helper()
	if err != nil {
		b.t.Fatal(err)
	}
}

// waitSynced waits until owner reports that the replica is in sync, and stores that view in
// lastSynced.
func (b *bench) synced(owner *lab.Host) api.VM {
	b.t.Helper()
	v, err := owner.WaitState(b.t.Context(), time.Minute, lab.Synced)
	b.must(err)
	b.saved = v
	return v
}

// expectResumed checks that the guest resumed on a host after the given time: it has not rebooted,
// its state is no older than its last checkpoint, its counter advances, and its memory and disks
// are intact.
func (b *bench) resumed(on *lab.Host, after time.Time) lab.Stint {
	b.t.Helper()
	stint, err := b.recorder.WaitOn(b.t.Context(), on.Name, after, 30*time.Second)
	b.must(err)
	proof, err := b.WaitAnswer(b.t.Context(), 10*time.Second)
	b.must(err)
	if proof.Token != b.first.Token || proof.Broken || proof.Counter < stint.From {
		b.t.Fatalf("not the guest that was started, or broken: first %+v, now %+v", b.first, proof)
	}
	if least := b.recorder.CounterAt(b.saved.Checkpoint.Time.Time); stint.From < least {
		b.t.Errorf("it goes on at counter %d, but checkpoint %d has counter %d", stint.From, b.saved.Checkpoint.Sequence, least)
	}
	found, err := on.VerifyRunning(b.t.Context(), b.vm.UUID)
	b.must(err)
	b.t.Logf("the guest's disks on %s: %s", on.Name, found)
	return stint
}

// expectNoFailover checks that B has noticed the loss of the owner but has not started the guest,
// long after the lease and the failover window have ended. B uses the same clock as the test, so a
// slow machine does not shorten the wait.
func (b *bench) notTaken() {
	b.t.Helper()
	b.alarm(b.B, "peer-lost", true)
	time.Sleep(4 * time.Second)
	if pid := b.B.QEMU(b.t.Context(), b.vm.UUID); pid != 0 {
		b.t.Errorf("b has started the guest, process %d", pid)
	}
}

// dumpDiagnostics logs the hosts' logs, the guest's console, the notifications and the stints after
// a failure.
func (b *bench) tell() {
	for _, h := range b.Hosts() {
		b.t.Logf("--- log of %s\n%s", h.Name, lab.LastLines(b.logOf(h), 40))
		if console := h.Console(b.vm.UUID); console != "" {
			b.t.Logf("--- the guest's console on %s\n%s", h.Name, console)
		}
	}
	if b.ear != nil {
		b.t.Logf("--- told %q", b.ear.All())
	}
	if b.recorder != nil {
		b.t.Logf("--- stints %+v", b.recorder.Stints())
	}
}
