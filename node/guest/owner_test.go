package guest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"runtime"
	"syscall"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state/statetest"
	"vmctl/vm"
)

// TestFullDiskRetriesResume checks that a resume that fails on a full disk or a missing host
// resource is retried as a resume a second later. Any other failure leads to an immediate boot,
// which loses the guest's memory.
func TestFullDiskRetriesResume(t *testing.T) {
	full := fmt.Errorf("take ownership of web: %w", &fs.PathError{Op: "write", Path: "checkpoint.new", Err: syscall.ENOSPC})
	for _, c := range []struct {
		name   string
		err    error
		next   scheduler.FailoverStartMethod
		waits  bool
		alarms []string
		told   []string
	}{
		{"full disk", full, scheduler.Resume, true, []string{"web/guest-failed"}, []string{"web/guest-failedon"}}, // the alarm lasts while the disk is full
		{
			"no bridge yet", fmt.Errorf("resume web: %w", vm.ErrMissingPrerequisite), scheduler.Resume, true,
			[]string{"web/guest-failed"}, []string{"web/guest-failedon"},
		},
		{"bad state", errors.New("load the device state: QEMU says no"), scheduler.Restart, false, nil, nil},
	} {
		g := newTestGuest(t, "a")
		planner := scheduler.NewRecoveryPlanner("a", scheduler.DefaultRecoveryTiming())
		now := ha.Time(time.Minute)
		facts := scheduler.GuestStateReport{ID: ha.GuestID(g.ID), Name: "web", Run: true, Mine: true, Epoch: 4, Covered: true, Taking: true, Resumable: true,
			Policy: scheduler.RecoveryPolicy{Attempts: 3}}
		first := nextStart(t, planner, now, facts)
		if first == nil || first.Method != scheduler.Resume {
			t.Fatalf("%s: the first start is %+v", c.name, first)
		}
		g.Starter.attempt = first
		began := time.Now()
		g.Starter.handleStartError(c.err)
		failed := time.Now()
		held := g.State()
		if waits := held.NoStartBefore().After(began); waits != c.waits || held.NoStartBefore().After(failed.Add(2*time.Second)) {
			t.Errorf("%s: the next start is delayed by %v", c.name, held.NoStartBefore().Sub(began))
		}
		if c.waits && held.FailureReason() != c.err.Error() {
			t.Errorf("%s: the failure reason is %q", c.name, held.FailureReason())
		}
		var second *scheduler.AttemptGuestStart
		for _, event := range g.planned.events {
			if _, fact := event.(scheduler.GuestStateReport); fact {
				continue // skip state updates: they would tell the planner that the guest has no lease
			}
			second = nextStart(t, planner, now, event)
		}
		if second == nil || second.Method != c.next {
			t.Errorf("%s: the next start is %+v, want %s", c.name, second, c.next)
		}
		g.recorded.WantAlarmsAndNotifications(t, c.name, c.alarms, c.told)
	}
}

// nextStart feeds the planner an event and a later tick, and returns the resulting start, if any.
func nextStart(t *testing.T, p *scheduler.RecoveryPlanner, now ha.Time, event scheduler.Event) (start *scheduler.AttemptGuestStart) {
	t.Helper()
	for _, step := range []scheduler.Event{event, scheduler.Tick{}} {
		for _, action := range p.Step(now, step) {
			if s, ok := action.(scheduler.AttemptGuestStart); ok {
				start = &s
			}
		}
		now += ha.Time(time.Minute)
	}
	return start
}

// TestOwnerWaitsForFailoverState checks that a new owner does not discard what a failover needs. A
// node learns that it owns a guest before it learns of the failover.
func TestOwnerWaitsForFailoverState(t *testing.T) {
	t.Parallel()
	canceled, cancel := context.WithCancel(t.Context())
	cancel() // any wait now fails
	outcomes := map[string]func(*testGuest){
		"a takeover": func(g *testGuest) { g.TakeOver(ha.TakeOver{Epoch: 2, Deadline: 1}) },
		"a lease":    func(g *testGuest) { g.RenewLease(ha.RenewLease{Epoch: 2, Deadline: 1}) },
		"no replica": func(g *testGuest) { g.SetReplica(nil) },
	}
	for name, apply := range outcomes {
		g := newTestGuest(t, "b")
		g.SetReplica(&checkpoint.Replica{})
		g.Guest.SetOwner("a", 2)
		if waitForFailoverState(canceled, g.Guest.Guest) == nil {
			t.Errorf("%s: the owner did not wait", name)
		}
		apply(g)
		if err := waitForFailoverState(canceled, g.Guest.Guest); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestFailoverDoesNotUndoALaterStart(t *testing.T) {
	g := newTestGuest(t, "a")
	for epoch := uint64(10); epoch < 60; epoch++ {
		statetest.SetState(g.Guest, func(now *statetest.StateFields) { now.Epoch = epoch })

		stored := make(chan error, 1)
		err := g.UpdateRecord(func(r *records.Guest) {
			go func() { stored <- g.Starter.storeDesiredState(ha.TakeOver{Epoch: epoch, Run: false}) }()
			runtime.Gosched()
			r.Run = true
		})
		err = errors.Join(err, <-stored)
		if err != nil || !g.ShouldRun() {
			t.Fatalf("epoch %d: the start is undone (%v)", epoch, err)
		}
	}
}
