package guest

import (
	"cmp"
	"context"
	"errors"
	"time"

	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/wait"
)

// lastCheckpointTimeout limits the pause of a guest whose partner does not confirm the checkpoint before a drill.
const lastCheckpointTimeout = 10 * time.Second

// WhilePausedAtCheckpoint pauses a running guest, waits until its partner has a checkpoint of that state, and calls cutOff.
// The partner resumes that checkpoint as running. If the guest is still here afterwards, or this agent dies, it continues here.
// The caller must hold the step lock.
func (so *Switchover) WhilePausedAtCheckpoint(ctx context.Context, m *state.Machine, cutOff func() error) (err error) {
	g := so.guest
	if err := g.UpdateRecord(func(r *records.Guest) { r.Paused = new(false) }); err != nil {
		return err
	}
	if err := so.peers.SyncWith(ctx, so.primary.ReplicaNode()); err != nil {
		return err
	}
	if err := setSwitchoverEpoch(g, m.Epoch); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, so.continueAfterDrill(context.WithoutCancel(ctx), m)) }()
	if err := m.Pause(ctx); err != nil {
		return err
	}
	for paused := time.Now(); ; {
		if p := g.State().Protector(); p != nil && p.LastCheckpoint().Time.After(paused) {
			return cutOff()
		}
		if time.Since(paused) > lastCheckpointTimeout || !wait.Sleep(ctx, 5*time.Millisecond) {
			return cmp.Or(ctx.Err(), errors.New("its partner has not confirmed a last checkpoint"))
		}
	}
}

// continueAfterDrill unpauses the guest as soon as it has its lease again, unless it leaves or stops first.
func (so *Switchover) continueAfterDrill(ctx context.Context, m *state.Machine) error {
	g := so.guest
	so.steps.Unlock() // the wait lasts as long as the node is cut off, and a user must be able to stop the guest
	defer so.steps.Lock()
	for ; g.IsOwner() && !so.lifetime.IsAgentStopping(); wait.Sleep(ctx, 20*time.Millisecond) {
		if now := g.State(); now.Machine() != m || g.IsPausedByUser() {
			return setSwitchoverEpoch(g, 0)
		} else if now.HasLease() {
			attempt, cancel := context.WithTimeout(ctx, queryTimeout)
			err := m.Unpause(attempt)
			if cancel(); err == nil {
				return setSwitchoverEpoch(g, 0)
			}
		}
	}
	return nil
}

// LeavesInDrill waits for the end of a drill, if one is running, and reports whether the guest has moved in it.
func (g *Guest) LeavesInDrill(ctx context.Context) bool {
	if !g.Activity().HasKind(operation.Drill) {
		return false
	}
	for g.Activity().HasKind(operation.Drill) && ctx.Err() == nil {
		wait.Sleep(ctx, 20*time.Millisecond)
	}
	return !g.IsOwner()
}
