package snapshots

import (
	"context"
	"errors"
	"fmt"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// The snapshot of a guest's previous state must have every write that the guest has completed. It is therefore taken last, and a
// running guest stays paused from then until it is killed. A temporary snapshot at the beginning leaves only the changes since
// then to that pause, and shows early whether the state can be saved at all.

// previousState is the snapshot that a restore has taken, and the QEMU that must not have run since.
type previousState struct {
	storedSnapshot
	machine  *state.Machine // nil for a stopped guest
	warnings []string
}

// beginSaving takes the temporary snapshot. The caller must call endSaving, whatever the result.
func (r *Restorer) beginSaving(ctx context.Context, j *revertJob) error {
	options := api.SnapshotOptions{Name: TemporarySnapshotName(j.op.Header()), ExpiresSeconds: TemporaryTTL.Seconds()}
	_, _, err := r.takeForRestore(ctx, j, options)
	return err
}

// savePreviousState snapshots a guest, and leaves it paused.
func (r *Restorer) savePreviousState(ctx context.Context, j *revertJob) (saved previousState, err error) {
	g := j.guest
	err = g.Step(func() (err error) {
		saved.machine, err = r.pause(ctx, g)
		return err
	})
	if err != nil {
		return saved, err
	}

	options := api.SnapshotOptions{Description: "before " + j.work.Snapshot + " was restored"}
	saved.storedSnapshot, saved.warnings, err = r.takeForRestore(ctx, j, options)
	return saved, err
}

// takeForRestore takes a snapshot. If a disk leaves the guest, the partner gets its copy now, because it will delete its replica of that disk.
func (r *Restorer) takeForRestore(ctx context.Context, j *revertJob, options api.SnapshotOptions) (storedSnapshot, []string, error) {
	g := j.guest
	options.Quiesce = new(false) // a paused guest cannot freeze its file systems
	snap, warnings, err := r.snapshots.take(ctx, g, options, "before-restore-", j.progress)
	if err != nil {
		return snap, nil, fmt.Errorf("snapshot its current state: %w", err)
	}

	partner := r.Peers.PartnerOf(g.ID)
	hasReplica := partner != "" && g.Spec().Protection.Level != specs.ProtectNone && !r.snapshots.awaitsEncryptedReplica(g.ID, partner)
	if len(j.leaving) == 0 || !hasReplica || j.options.Force {
		return snap, warnings, nil
	}

	err = r.snapshots.copyNow(ctx, snap, partner)
	if err != nil {
		return snap, nil, api.Errorf(api.Unsafe, "restore %s: node %s would delete its replica of disk %s, but cannot get a snapshot of it: %v",
			g.Name(), partner, j.leaving[0].Name, err).WithHint("The guest is unchanged. With --force, only node %s keeps that disk.", r.Node)
	}
	return snap, warnings, nil
}

// pause pauses a guest that runs, and returns its QEMU. It must be called within a step.
func (r *Restorer) pause(ctx context.Context, g *guest.Guest) (*state.Machine, error) {
	err := g.RefuseIf(ctx, "restore", guest.Unavailable)
	if err != nil {
		return nil, err
	}
	m, err := g.WaitForStart(ctx)
	if err != nil || m == nil {
		return nil, err
	}
	runState, err := guest.EffectiveRunState(ctx, m)
	if err != nil || runState != vm.StateRunning {
		return m, err
	}

	// The record says that no user wants this pause, so that a failover, the next agent and the snapshot all let the guest run.
	err = g.UpdateRecord(func(r *records.Guest) { r.Paused = new(false) })
	if err != nil {
		return m, err
	}
	err = r.Peers.SyncIfReachable(ctx, r.Peers.PartnerOf(g.ID))
	if err != nil {
		g.Log.Info("the partner will learn later that the guest is paused only for a restore", "reason", err)
	}
	return m, m.Pause(ctx)
}

// checkIsComplete fails if the guest may have written since the snapshot. It must be called within the step that kills the guest.
func (saved previousState) checkIsComplete(ctx context.Context, g *guest.Guest) error {
	m, err := g.WaitForStart(ctx)
	if err != nil {
		return err
	}

	hasRun := m != saved.machine
	if m != nil && !hasRun {
		runState, err := m.RunState(ctx)
		if err != nil {
			return err
		}
		hasRun = runState == vm.StateRunning
	}
	if hasRun {
		return api.Errorf(api.Conflict, "restore %s: it was started, stopped or unpaused while its current state was being saved", g.Name()).
			WithHint("Nothing was restored. Try again.")
	}
	return nil
}

// endSaving lets a guest that was not restored run again, and removes the temporary snapshot.
func (r *Restorer) endSaving(ctx context.Context, g *guest.Guest, op operation.Header) error {
	err := g.Step(func() error { return endPause(ctx, g) })

	temporary, findErr := r.snapshots.find(ctx, g.ID, TemporarySnapshotName(op))
	if findErr != nil { // if it exists after all, it expires
		return err
	}
	_, removeErr := r.snapshots.removeHere(ctx, temporary)
	return errors.Join(err, removeErr)
}

func endPause(ctx context.Context, g *guest.Guest) error {
	now := g.State()
	m := now.Machine()
	if m == nil || !now.IsOwner() || now.PendingRestore() != nil || now.LocalState().StoragePause || !isMeantToExecute(now.Record()) {
		return nil
	}

	err := g.RefuseIf(ctx, "unpause", guest.Frozen)
	if err != nil {
		return err
	}
	runState, err := guest.EffectiveRunState(ctx, m)
	if err != nil || runState != vm.StatePaused {
		return err
	}
	return m.Unpause(ctx)
}

// isMeantToExecute reports whether the record says that any pause of the guest is vmctl's own.
func isMeantToExecute(record records.Guest) bool { return record.Paused != nil && !*record.Paused }
