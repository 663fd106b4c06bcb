package guest

import (
	"context"
	"testing"
	"testing/synctest"

	"vmctl/ha/scheduler"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/store/bubbletest"
	"vmctl/vm"
	"vmctl/vm/guard"
	"vmctl/vm/qmp/qmptest"
)

// TestPauseThatWasNotCarriedOut checks that adoption drops a pause request that the previous agent
// stored but never sent to QEMU.
func TestPauseThatWasNotCarriedOut(t *testing.T) {
	t.Parallel()
	for runState, stays := range map[string]bool{"running": false, "paused": true} {
		t.Run(runState, func(t *testing.T) {
			t.Parallel()
			g, client, monitor := newLeftoverGuest(t)
			yes := true
			statetest.SetState(g, func(s *statetest.StateFields) { s.Record.Paused = &yes })
			monitor.Handle("query-status", func(*qmptest.Call) (any, error) {
				return map[string]any{"status": runState, "running": runState == string(vm.StateRunning)}, nil
			})
			mustAdopt(t, g, client)
			if got := g.State().Record().Paused; (got != nil) != stays {
				t.Errorf("the pause is still recorded: %v, want %v", got != nil, stays)
			}
		})
	}
}

// TestStopDuringStart checks that a stop during a start, such as a failover, waits for the start's
// result, and that no new start begins afterwards.
func TestStopDuringStart(t *testing.T) {
	for name, started := range map[string]*state.Machine{"it comes up": {}, "it fails": nil} {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				g := NewManager(newTestDeps(t.TempDir())).NewGuestFromRecord("u", records.Guest{Run: true}, records.LocalState{})
				plan := &scheduler.AttemptGuestStart{}
				statetest.SetState(g, func(s *statetest.StateFields) { s.Plan = plan })
				if !g.Starter.beginStart(plan) {
					t.Fatal("a permitted start did not begin")
				}
				statetest.SetState(g, func(s *statetest.StateFields) { s.Record.Run = false }) // the stop request
				got, done := (*state.Machine)(nil), make(chan struct{})
				go func() {
					defer close(done)
					var err error
					if got, err = g.WaitForStart(t.Context()); err != nil {
						t.Error(err)
					}
				}()
				for _, step := range []func(*statetest.StateFields){
					func(s *statetest.StateFields) { s.Probed = true }, // no leftover process was found
					func(s *statetest.StateFields) { s.Failure = "not yet" },
				} {
					statetest.SetState(g, step)
					synctest.Wait()
					select {
					case <-done:
						t.Fatal("the guest was reported as stopped while a start was in progress")
					default:
					}
				}
				statetest.SetState(g, func(s *statetest.StateFields) { s.Machine, s.Starting = started, false })
				<-done
				if got != started {
					t.Errorf("got %v, want %v", got, started)
				}
				statetest.SetState(g, func(s *statetest.StateFields) { s.Machine, s.Plan = nil, plan })
				if g.Starter.beginStart(plan) {
					t.Error("a start permitted before the stop began after the stop")
				}
			})
		})
	}
}

// scriptedGuard is a guard that answers with a fixed status, or never.
type scriptedGuard struct{ isFrozen, hangs bool }

func (scriptedGuard) QEMUPID() int { return 1 }

func (g scriptedGuard) Status(ctx context.Context) (guard.Status, error) {
	if g.hangs {
		<-ctx.Done()
	}
	return guard.Status{Frozen: g.isFrozen}, ctx.Err()
}

// TestFrozenOnlyIfTheGuardSaysSo checks that a guard that hangs neither blocks a command nor makes its guest count as frozen.
func TestFrozenOnlyIfTheGuardSaysSo(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		for client, want := range map[scriptedGuard]bool{{}: false, {isFrozen: true}: true, {isFrozen: true, hangs: true}: false} {
			if got := isFrozenByGuard(t.Context(), client); got != want {
				t.Errorf("%+v: frozen: %t", client, got)
			}
		}
	})
}

// checkpointingQEMU is a guest that is always paused for a checkpoint, except inside
// WithRunStateLock.
type checkpointingQEMU struct {
	runState  vm.RunState // between checkpoints
	exclusive bool
}

func (c *checkpointingQEMU) RunState(context.Context) (vm.RunState, error) {
	if c.exclusive {
		return c.runState, nil
	}
	return vm.StatePaused, nil
}

func (c *checkpointingQEMU) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	c.exclusive = true
	defer func() { c.exclusive = false }()
	return f(ctx)
}

// TestRunStateDuringCheckpoint checks that a guest paused for a checkpoint is not reported as
// paused. A migration would otherwise copy it as if it dirtied no memory.
func TestRunStateDuringCheckpoint(t *testing.T) {
	for _, want := range []vm.RunState{vm.StateRunning, vm.StatePaused} {
		if state, err := EffectiveRunState(t.Context(), &checkpointingQEMU{runState: want}); state != want || err != nil {
			t.Errorf("%s, not %s: %v", state, want, err)
		}
	}
}
