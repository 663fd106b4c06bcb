//go:build long

package e2e

import (
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
)

// TestPostcopy migrates a guest by post-copy at the protection levels none, restart and resume. The
// guest must lose no work, and none of its memory may remain on the source.
func TestPostcopy(t *testing.T) {
	// Use a tmpfs with huge pages. There, filling one missing page by post-copy must not make the
	// rest of its huge page read as zeroes.
	prepare := func(l *lab.Lab) error { return l.MountHugePageTmpfsOnNodes(1 << 30) }
	b := disposableTestbed(t, &labKind{flags: []string{"--protection", "none"}, prepare: prepare})
	owner, other := b.A, b.B
	for _, level := range []string{"none", "restart", "resume"} {
		_, err := owner.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--protection", level)
		b.must(err)
		began := time.Now()
		m, err := owner.API().Migrate(t.Context(), lab.GuestName, api.MigrationOptions{Mode: api.MovePostcopy}, func(api.Migration) error { return nil })
		b.must(err)
		if m.SentBytes < 4<<20 || m.SentBytes > 200<<20 {
			t.Errorf("%s: %d bytes of memory are reported as sent", level, m.SentBytes)
		}
		runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), other.Name, began, 10*time.Second)
		b.must(err)
		runPeriods := b.recorder.GuestRunPeriods()
		before := runPeriods[len(runPeriods)-2]
		if runPeriod.BootID != b.initial.Token || runPeriod.FirstStep != before.LastStep+1 {
			t.Errorf("%s: the guest was restarted or lost work: %+v, then %+v", level, before, runPeriod)
		}
		downtime := runPeriod.FirstSeen.Sub(before.LastSeen).Round(time.Millisecond)
		t.Logf("%s: migrated in %v, downtime %v", level, time.Since(began).Round(time.Millisecond), downtime)
		b.expectEvent(other, "memory-arrived")
		if leftovers := postcopySourceFiles(owner); len(leftovers) > 0 {
			t.Errorf("%s: leftover files %v on %s", level, leftovers, owner.Name)
		}
		b.must(lab.Eventually(t.Context(), 30*time.Second, func() error { return b.checkMigrated(owner, other, level) }))
		owner, other = other, owner
	}
}

// postcopySourceFiles returns the RAM files that a host retains for guests it has migrated by
// post-copy.
func postcopySourceFiles(h *lab.Host) []string {
	leftovers, _ := filepath.Glob(filepath.Join(h.GuestRAMDir(), "*-*.*-*")) // the pattern is valid
	return leftovers
}

// TestPostcopyPaused checks that a guest paused by the user stays paused after a post-copy
// migration, with the same screen content.
func TestPostcopyPaused(t *testing.T) {
	b := newTestbed(t, "--protection", "restart", "--display", "vnc")
	_, err := b.A.RunVmctl(t.Context(), "vm", "pause", lab.GuestName)
	b.must(err)
	before := b.screen(b.A)
	if before.ColourCount() < 2 {
		t.Error("the screen is empty")
	}
	_, err = b.A.RunVmctl(t.Context(), "migrate", lab.GuestName, "--mode", "postcopy")
	b.must(err)
	if v, err := b.B.GetTestGuest(t.Context()); err != nil || v.State != "paused" || v.Owner != b.B.Name {
		t.Errorf("%+v, %v", v, err)
	}
	b.expectSameScreen(b.B, before)
	unpaused := time.Now()
	_, err = b.B.RunVmctl(t.Context(), "vm", "unpause", lab.GuestName)
	b.must(err)
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.B.Name, unpaused, 20*time.Second)
	b.must(err)
	if runPeriod.BootID != b.initial.Token {
		t.Errorf("the guest was restarted: %+v", runPeriod)
	}
}

// startSlowPostcopy starts a post-copy migration over a throttled link. It returns when the guest
// runs on B with most of its memory still on A.
func (b *testbed) startSlowPostcopy() (moved chan error) {
	b.t.Helper()
	ctx := b.t.Context()
	b.waitSynced(b.A)
	b.must(b.A.LimitBandwidth(ctx, 16e6))
	began := time.Now()
	moved = make(chan error, 1)
	go func() { _, err := b.A.RunVmctl(ctx, "migrate", lab.GuestName, "--mode", "postcopy"); moved <- err }()
	b.must(lab.Eventually(ctx, 40*time.Second, func() error {
		v, err := b.B.GetTestGuest(ctx)
		if err == nil && (v.Arriving == nil || v.Owner != b.B.Name) {
			err = fmt.Errorf("the guest is not on its way: %s, owner %s", v.State, v.Owner)
		}
		return err
	}))
	if len(postcopySourceFiles(b.A)) != 1 {
		b.t.Errorf("want one post-copy memory file on a, got %v", postcopySourceFiles(b.A))
	}
	_, err := b.recorder.WaitForGuestRunningOn(ctx, b.B.Name, began, 30*time.Second)
	b.must(err)
	return moved
}

// finishPostcopy removes the throttle, waits until B has all of the guest's memory, and checks that
// the guest has not rebooted.
func (b *testbed) finishPostcopy() {
	b.t.Helper()
	b.must(b.A.RemoveBandwidthLimit(b.t.Context()))
	b.must(lab.Eventually(b.t.Context(), 60*time.Second, func() error {
		v, err := b.B.GetTestGuest(b.t.Context())
		if err == nil && (v.Arriving != nil || v.State != "running") {
			err = fmt.Errorf("%s, its memory: %+v", v.State, v.Arriving)
		}
		return err
	}))
	from, err := b.WaitForGuestResponse(b.t.Context(), 20*time.Second)
	b.must(err)
	b.waitForProgress(from)
	if from.Token != b.initial.Token || from.Broken {
		b.t.Errorf("the guest was restarted or is corrupt: first %+v, then %+v", b.initial, from)
	}
	b.expectEvent(b.B, "memory-arrived")
}

// interruptPostcopy injects a fault that does not destroy guest memory, checks that the guest
// continues intact, and returns the migration's result.
func interruptPostcopy(t *testing.T, fault func(*testbed)) (moved error) {
	b := newTestbed(t, "--protection", "restart")
	outcome := b.startSlowPostcopy()
	fault(b)
	b.finishPostcopy()
	return <-outcome
}

func TestPostcopyOverACutLink(t *testing.T) {
	err := interruptPostcopy(t, func(b *testbed) {
		b.must(b.Partition(t.Context(), b.A, b.B))
		time.Sleep(6 * time.Second)
		b.must(b.HealFaults(t.Context()))
	})
	if err != nil {
		t.Error(err)
	}
}

func TestPostcopySourceAgentKilled(t *testing.T) {
	err := interruptPostcopy(t, func(b *testbed) { b.killAgent(b.A); b.must(b.A.StartAgent(t.Context())) })
	if err == nil {
		t.Error("the migration reported success although its agent was killed")
	}
}

func TestPostcopyDestinationAgentKilled(t *testing.T) {
	err := interruptPostcopy(t, func(b *testbed) { b.killAgent(b.B); b.must(b.B.StartAgent(t.Context())) })
	if err != nil {
		t.Error(err)
	}
}

// losePostcopyMemory injects a fault that destroys guest memory, and checks that the guest reboots
// on the destination.
func losePostcopyMemory(t *testing.T, fault func(*testbed)) *testbed {
	b := newTestbed(t, "--protection", "restart")
	moved := b.startSlowPostcopy()
	since := time.Now()
	fault(b)
	if err := <-moved; err == nil {
		t.Error("the migration succeeded although the guest's memory was lost")
	}
	b.must(lab.Eventually(t.Context(), 3*time.Minute, func() error { // a minute for the source, and then a boot
		v, err := b.B.GetTestGuest(t.Context())
		if status, _, lastSeen := b.recorder.LastGuestStatus(); err == nil && (status.Token == b.initial.Token || !lastSeen.After(since) || v.Arriving != nil) {
			err = fmt.Errorf("it has not booted: %+v, %s", status, v.State)
		}
		return err
	}))
	return b
}

func TestPostcopyLosesItsSource(t *testing.T) {
	b := losePostcopyMemory(t, func(b *testbed) { b.must(b.A.PowerCut(t.Context())) })
	b.expectEvent(b.B, "memory-lost")
	b.must(b.A.PowerOn(t.Context()))
}

func TestPostcopyLosesItsQEMU(t *testing.T) {
	losePostcopyMemory(t, func(b *testbed) {
		b.must(lab.SignalProcess(b.B.ActiveQEMUPID(t.Context(), b.vm.UUID), syscall.SIGKILL))
	})
}

// TestPostcopyFailsToStart checks that a guest keeps running on the source if the destination has
// no memory for it.
func TestPostcopyFailsToStart(t *testing.T) {
	b := disposableTestbed(t, &labKind{prepare: prepareFaults, flags: []string{"--protection", "restart"}})
	b.must(b.B.FillGuestRAMDir())
	if out, err := b.A.RunVmctl(t.Context(), "migrate", lab.GuestName, "--mode", "postcopy", "--force"); err == nil {
		t.Errorf("the migration to a host without free memory succeeded: %s", out)
	}
	b.must(b.B.RemoveFillerFiles())
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) != 1 || runPeriods[0].Node != b.A.Name {
		t.Errorf("the guest did not run continuously: %+v", runPeriods)
	}
	if leftovers := append(postcopySourceFiles(b.A), postcopySourceFiles(b.B)...); len(leftovers) > 0 {
		t.Errorf("leftover files: %v", leftovers)
	}
	_, err := os.Stat(filepath.Join(b.A.StateDir(), "guests", b.vm.UUID, "disks"))
	b.must(err)
}

var postcopyCuts = flag.Int("postcopy.cuts", 6, "how many moves TestPostcopyCut disturbs")

// TestPostcopyCut injects a fault at a random time during a post-copy migration. Afterwards the
// guest must run on exactly one host, either with its memory or, where that is impossible,
// rebooted.
func TestPostcopyCut(t *testing.T) {
	b := newTestbed(t, "--protection", "restart")
	owner, other := b.A, b.B
	ctx := t.Context()
	kill := func(pid int) {
		if pid != 0 {
			_ = syscall.Kill(pid, syscall.SIGKILL) // the process may have exited
		}
	}
	faults := []struct {
		name   string
		do     func()
		repair func() error
	}{
		{"source's agent", func() { b.must(owner.KillAgent()) }, func() error { return owner.StartAgent(ctx) }},
		{"destination's agent", func() { b.must(other.KillAgent()) }, func() error { return other.StartAgent(ctx) }},
		{"source's QEMU", func() { kill(owner.QEMUPID(ctx, b.vm.UUID)) }, func() error { return nil }},
		{"destination's QEMU", func() { kill(other.QEMUPID(ctx, b.vm.UUID)) }, func() error { return nil }},
		{"link", func() { b.must(b.Partition(ctx, owner, other)) }, func() error { return b.HealFaults(ctx) }},
	}
	random := seedtest.NewRand()
	preserved := 0
	for n := range *postcopyCuts {
		fault, at := faults[n%len(faults)], time.Duration(random.IntN(2000))*time.Millisecond
		before, _, _ := b.recorder.LastGuestStatus()
		moved := make(chan error, 1)
		go func() {
			migrateCtx, cancel := context.WithTimeout(ctx, 100*time.Second)
			defer cancel()
			_, err := owner.RunVmctl(migrateCtx, "migrate", lab.GuestName, "--mode", "postcopy")
			moved <- err
		}()
		time.Sleep(at)
		fault.do()
		time.Sleep(500 * time.Millisecond)
		broken := time.Now()
		b.must(fault.repair())
		migrateErr := <-moved
		b.must(lab.Eventually(ctx, 150*time.Second, func() error {
			_, node, lastSeen := b.recorder.LastGuestStatus()
			v, err := b.A.GetTestGuest(ctx)
			if err == nil && v.Owner == b.B.Name {
				v, err = b.B.GetTestGuest(ctx)
			}
			if err == nil && (v.State != "running" || v.Owner != node || !lastSeen.After(broken) ||
				v.Arriving != nil || v.Replica == nil || v.Replica.State != "synced") {
				err = fmt.Errorf("owner %s, %s, heard from %s %v ago, %+v", v.Owner, v.State, node, time.Since(lastSeen), v.Replica)
			}
			return err
		}))
		after, node, _ := b.recorder.LastGuestStatus()
		if after.Token == before.Token {
			preserved++
		}
		t.Logf("%s failed after %v: on %s, memory preserved: %v (%v)", fault.name, at, node, after.Token == before.Token, migrateErr)
		if node == other.Name {
			owner, other = other, owner
		}
	}
	t.Logf("memory was preserved in %d of %d runs", preserved, *postcopyCuts)
}
