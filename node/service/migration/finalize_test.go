package migration

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/service"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm/guard"
	"vmctl/vm/specs"
	"vmctl/vm/wait/waittest"
)

// TestFinalizeFlushesWithoutLock checks that finalize flushes the disks while another command holds
// the guest's lock. The disk is a FIFO, so opening it blocks until the test opens the other end,
// which makes the flush observable.
func TestFinalizeFlushesWithoutLock(t *testing.T) {
	disk := filepath.Join(t.TempDir(), "disk")
	if err := syscall.Mkfifo(disk, 0o600); err != nil {
		t.Fatal(err)
	}
	fixture := statetest.NewGuest(t, "a")
	fixture.SetDisks(specs.Disk{Name: "d0", Path: disk, Format: specs.FormatRaw})
	statetest.SetState(fixture, func(s *statetest.StateFields) {
		s.Record.Migration = &records.Migration{From: "b", Protection: specs.Protection{Level: specs.ProtectNone}}
	})
	g := &guest.Guest{Guest: fixture.Guest}
	m := &Migrator{Base: service.Base{Node: "a"}}
	inStep, endStep := make(chan struct{}), make(chan struct{})
	go g.TryStep(func() { // of another command
		close(inStep)
		<-endStep
	})
	<-inStep
	done := make(chan error, 1)
	go func() { done <- m.finalize(g) }()
	defer func() {
		fixture.MarkRemoved()
		close(endStep)
		<-done
	}()
	poller := waittest.Poller{Interval: time.Millisecond, Timeout: 10 * time.Second}
	poller.Until(t, "finalize to flush the disks while the lock is held", func() bool {
		writer, err := os.OpenFile(disk, os.O_WRONLY|syscall.O_NONBLOCK, 0) // succeeds once a reader is opening it
		if err == nil {
			writer.Close()
		}
		return err == nil
	})
}

// TestNeedsFinalizing checks that a migration is finalized when the guest runs, is meant to be
// stopped or fails to start, but never before the switchover is complete.
func TestNeedsFinalizing(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*statetest.StateFields)
		want   bool
	}{
		"it is about to start":      {func(*statetest.StateFields) {}, false},
		"it runs":                   {func(s *statetest.StateFields) { s.Machine = &state.Machine{} }, true},
		"it is frozen":              {func(s *statetest.StateFields) { s.Machine, s.Deadline = &state.Machine{}, 1 }, false},
		"it is off":                 {func(s *statetest.StateFields) { s.Record.Run = false }, true},
		"it is off, without lease":  {func(s *statetest.StateFields) { s.Record.Run, s.Deadline = false, 0 }, false},
		"it does not start":         {func(s *statetest.StateFields) { s.Failure = "no room" }, true},
		"it is not tried any more":  {func(s *statetest.StateFields) { s.Local.GaveUp = "no room" }, true},
		"it is tried again":         {func(s *statetest.StateFields) { s.Failure, s.Starting = "no room", true }, false},
		"it waits for its takeover": {func(s *statetest.StateFields) { s.Failure, s.Failover = "no room", &ha.TakeOver{} }, false},
		"it is the other node's":    {func(s *statetest.StateFields) { s.Owner, s.Failure = "b", "no room" }, false},
		"it was not moved":          {func(s *statetest.StateFields) { s.Record.Migration, s.Failure = nil, "no room" }, false},
	} {
		g := statetest.NewGuest(t, "a")
		statetest.SetState(g, func(s *statetest.StateFields) {
			s.Record.Run, s.Record.Migration, s.Deadline = true, &records.Migration{From: "b"}, guard.NoLeaseDeadline
			c.change(s)
		})
		if got := needsFinalizing(g.State()); got != c.want {
			t.Errorf("%s: %t", name, got)
		}
	}
}

// The agent has crashed between the record of a stopped guest's switchover and the transfer. That record would let a later
// promotion of the partner overwrite these disks, whatever has changed in them since.
func TestFinalizeForgetsAnUnfinishedSwitchover(t *testing.T) {
	fixture := statetest.NewGuest(t, "a")
	statetest.SetState(fixture, func(s *statetest.StateFields) {
		s.Record.Spec.Protection.Level, s.Local.SwitchedOver = specs.ProtectRestart, &records.SwitchoverPoint{Epoch: s.Epoch}
		s.Record.Migration = &records.Migration{From: "a", Protection: s.Record.Spec.Protection}
	})
	g := &guest.Guest{Guest: fixture.Guest, Primary: replication.NewPrimary(nil, fixture.Guest)}
	if err := (&Migrator{Base: service.Base{Node: "a"}}).finalize(g); err != nil || g.State().LocalState().SwitchedOver != nil {
		t.Errorf("the switchover is still recorded (%v)", err)
	}
}
