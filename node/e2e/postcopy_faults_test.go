//go:build long

package e2e

import (
	"context"
	"flag"
	"fmt"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/store/seedtest"
)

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
			if err == nil && (v.State != "running" || v.Owner != node || !lastSeen.After(broken) || v.Arriving != nil || v.Replica == nil || v.Replica.State != "synced") {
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
