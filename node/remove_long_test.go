//go:build long

package node_test

import (
	"context"
	"testing"
	"time"

	"vmctl/node/api"
)

// TestRemoveWhileStarting checks that a starting guest can be removed only by force, and that no
// orphaned QEMU remains.
func TestRemoveWhileStarting(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M}"))
	if err != nil {
		t.Fatal(err)
	}
	killQEMUOnCleanup(t, v.UUID)
	started := make(chan error, 1)
	go func() { started <- errOf(a.Act(ctx, "web", api.Start, 0)) }()
	eventually(t, "a QEMU", func() bool { return len(qemuPIDs(t, v.UUID, 0)) > 0 })
	removeCtx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	wantError(t, "remove a guest that is being started", a.Remove(removeCtx, "web", false), api.Conflict, "it is running")
	if err := <-started; err != nil {
		t.Errorf("the start: %v", err)
	}
	if err := a.Remove(ctx, "web", true); err != nil {
		t.Error(err)
	}
	wantFullyRemoved(t, a, v.UUID)
}

// TestRemoveFrozen checks that removing a frozen guest leaves no process, although the agent cannot
// adopt the guest without a lease.
func TestRemoveFrozen(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	if _, err := a.SetMode(ctx, api.ModeChange{Mode: "bias", Bias: "b"}); err != nil {
		t.Fatal(err)
	}
	v, err := a.Create(ctx, []byte("{name: web, memory: 64M, protection: {level: restart}}"))
	if err != nil {
		t.Fatal(err)
	}
	killQEMUOnCleanup(t, v.UUID)
	if _, err := a.Act(ctx, "web", api.Start, 0); err != nil {
		t.Fatal(err)
	}
	b.stop()
	eventually(t, "the guest to be frozen", func() bool {
		v, err := a.VM(ctx, "web")
		return err == nil && v.State == "frozen"
	})
	a.stop()
	a = runAgent(t, a.config)
	if err := a.Remove(ctx, "web", true); err != nil {
		t.Error(err)
	}
	wantFullyRemoved(t, a, v.UUID)
}
