package guest

import (
	"context"
	"errors"
	"testing"

	"vmctl/node/state/statetest"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/qmp/qmptest"
)

// TestNoProtectorOutlivesItsMachine checks that a checkpoint.Protector, which replicates a guest,
// ends with the guest's QEMU process. A leftover Protector would not accept the disk mirror
// connections of the next process.
func TestNoProtectorOutlivesItsMachine(t *testing.T) {
	t.Parallel()
	t.Run("yielded while it was adopted", func(t *testing.T) {
		t.Parallel()
		g, client, monitor := newLeftoverGuest(t)
		monitor.SetReply("query-status", map[string]any{"status": vm.StateRunning, "running": true})
		m := mustAdopt(t, g, client)
		if g.State().Protector() == nil {
			t.Fatal("the adopted guest has no protector to serve its mirrors")
		}
		role, yield := context.WithCancelCause(t.Context())
		yield(errYielded)
		g.supervisor.supervise(role, m, lastStart{}, g.Power)
		if g.State().Protector() != nil {
			t.Error("the protector outlived its machine")
		}
	})
	t.Run("does not go on after a takeover", func(t *testing.T) {
		t.Parallel()
		g, client, monitor := newLeftoverGuest(t)
		monitor.SetReply("query-status", map[string]any{"status": vm.StatePaused, "running": false})
		monitor.Handle("cont", func(*qmptest.Call) (any, error) { return nil, errors.New("no") })
		status, err := client.Status(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if _, err := g.adopter.adoptInterruptedResume(t.Context(), client, status, string(vm.StateRunning)); err == nil {
			t.Fatal("adopting the interrupted resume succeeded, want an error")
		}
		again, err := guard.Attach(t.Context(), client.LaunchConfig().ConfigPath) // adoption closed the test's client
		if err != nil {
			t.Fatal(err)
		}
		defer again.Close()
		defer func() { _ = again.KillQEMUDirectly() }()
		if g.State().Protector() != nil {
			t.Error("the protector outlived its machine")
		}
	})
}

// TestThawedGuestHasItsNewDeadline keeps one slow answer of the guard from getting the guest killed for the deadline that froze it.
func TestThawedGuestHasItsNewDeadline(t *testing.T) {
	t.Parallel()
	g, client, _ := newLeftoverGuest(t)
	defer func() { _ = client.KillQEMUDirectly() }()
	statetest.SetState(g, func(s *statetest.StateFields) { s.Deadline = guard.NoLeaseDeadline })
	status := guard.Status{Epoch: 3, Frozen: true, Deadline: 1}
	if err := g.adopter.thaw(t.Context(), client, &status); err != nil || status.Deadline != guard.NoLeaseDeadline {
		t.Errorf("the guard's deadline counts as %d (error: %v)", status.Deadline, err)
	}
}
