package replica

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"time"

	"vmctl/store/filelock"
	"vmctl/vm/memory"
)

// Checkpoint is the state from which a guest is resumed.
type Checkpoint struct {
	Epoch       uint64 // the new owner's epoch
	SourceEpoch uint64 // epoch in which the checkpoint was taken
	Sequence    uint64
	RAMPath     string // RAM file; must not be written before ActivatePromotedCheckpoint
	RAMSize     int64  // bytes
	DeviceState []byte
	DiskPaths   []string // disk images; ActivatePromotedCheckpoint rolls them back and closes them
	RunState    string   // QEMU's run state; a guest paused by the user stays paused
	Time        int64    // wall-clock time of the pause, in Unix nanoseconds
	SpecHash    []byte   // hash of the spec that the device state belongs to

	Connections    []byte        // connections open at the checkpoint or since; empty if none are known
	Output         []byte        // see OutgoingCheckpoint; empty if the replica was reopened since the commit
	OutputBuffered bool          // the guest's network output after this checkpoint was buffered
	ClockLag       time.Duration // how far the guest's clock had fallen behind because of earlier pauses

	IsMigrationRound bool // see OutgoingCheckpoint
}

// FenceOlderEpochs durably refuses all epochs below epoch. A commit that has started to write its
// record completes first. A checkpoint that is still being received is lost.
func (r *Replica) FenceOlderEpochs(ctx context.Context, epoch uint64) error {
	if err := r.fence(ctx, epoch); err != nil {
		return fmt.Errorf("fence the replica of %s at epoch %d: %w", r.cfg.Name, epoch, err)
	}
	r.release()
	return nil
}

// fence durably refuses all epochs below epoch. On success it returns with the commit lock held.
func (r *Replica) fence(ctx context.Context, epoch uint64) error {
	if floor := r.floor.Load(); epoch < floor {
		return fmt.Errorf("the replica is at epoch %d: %w", floor, errStaleEpoch)
	}
	r.raiseFloor(epoch)
	if err := r.acquire(ctx); err != nil {
		return err
	}
	err := r.fenceLocked(epoch)
	if err != nil {
		r.release()
	}
	return err
}

func (r *Replica) fenceLocked(epoch uint64) error {
	if floor := r.floor.Load(); epoch < floor {
		return fmt.Errorf("the replica is at epoch %d: %w", floor, errStaleEpoch)
	}
	if err := r.recoverIfBroken(); err != nil {
		return err
	}
	next := *r.rec
	next.Floor = epoch
	return r.store(&next)
}

// store durably writes next as the replica's record. It does nothing unless next raises the lowest
// accepted epoch (Floor), or starts or ends a disk rollback (RollbackTarget). The caller holds the commit
// lock.
func (r *Replica) store(next *record) error {
	if r.rec.Floor >= next.Floor && r.rec.RollbackTarget == next.RollbackTarget {
		return nil
	}
	if err := r.writeFence(next); err != nil {
		if errors.Is(err, errRecordUncertain) {
			r.broken = err
		}
		return err
	}
	r.rec = next
	return nil
}

// Promote ends replication for a failover or switchover. It fences older epochs and returns the
// checkpoint to resume. newEpoch must be higher than the checkpoint's epoch. The disks keep their
// last write until ActivatePromotedCheckpoint, so the guest can still boot from its newest data if
// the checkpoint cannot be loaded.
//
// Until ActivatePromotedCheckpoint, Promote may be retried after a failure or crash, with the same
// or a higher epoch. The older epochs are fenced even if Promote returns ErrInvalidated,
// ErrNoCheckpoint or ErrMemoryAbsent.
func (r *Replica) Promote(ctx context.Context, newEpoch uint64) (Checkpoint, error) {
	if err := r.fence(ctx, newEpoch); err != nil {
		return Checkpoint{}, fmt.Errorf("promote the replica of %s at epoch %d: %w", r.cfg.Name, newEpoch, err)
	}
	defer r.release()
	c, err := r.resumable(newEpoch)
	if err != nil {
		return Checkpoint{}, fmt.Errorf("promote the replica of %s at epoch %d: %w", r.cfg.Name, newEpoch, err)
	}
	r.promoted = true
	r.cfg.Log.Info("replica promoted", "guest", r.cfg.Name, "epoch", newEpoch, "from", c.Begin.Epoch, "sequence", c.Begin.Sequence)
	return Checkpoint{Epoch: newEpoch, SourceEpoch: c.Begin.Epoch, Sequence: c.Begin.Sequence,
		RAMPath: r.ramPath(c.RAM), RAMSize: c.Begin.RAMSize, DeviceState: c.BlobData, DiskPaths: r.cfg.DiskPaths,
		RunState: c.Begin.RunState, Time: c.Begin.Time, SpecHash: c.Begin.Spec,
		Connections: slices.Concat(c.Begin.Connections, c.Begin.network.connections, r.connections), Output: c.Begin.network.output,
		OutputBuffered: c.Begin.BuffersOutput, ClockLag: c.Begin.ClockLag, IsMigrationRound: c.Begin.Round}, nil
}

// resumable returns the committed checkpoint if all of its parts are available. The record's
// checksum has already verified the device state.
func (r *Replica) resumable(newEpoch uint64) (*commit, error) {
	c := r.rec.Commit
	switch {
	case c == nil && r.rec.Invalidation != nil:
		return nil, fmt.Errorf("%w: %s", ErrInvalidated, r.rec.Invalidation.Reason)
	case c == nil:
		return nil, ErrNoCheckpoint
	case newEpoch <= c.Begin.Epoch:
		return nil, fmt.Errorf("the checkpoint is already from epoch %d: %w", c.Begin.Epoch, errStaleEpoch)
	case !r.hasMemory:
		return nil, ErrMemoryAbsent
	}
	ram, err := memory.OpenWritableImage(r.ramPath(c.RAM), c.Begin.RAMSize)
	if err != nil {
		r.hasMemory = false
		return nil, fmt.Errorf("%w: %w", ErrMemoryAbsent, err)
	}
	return c, ram.Close()
}

// ActivatePromotedCheckpoint hands the checkpoint's disks and RAM to the guest. Call it after
// Promote, immediately before the guest runs. It rolls the disks back to the checkpoint and
// releases them, so QEMU must not have read them yet. It renames the RAM file to RAMDir/Name.ram,
// which does not affect a QEMU that has the file open, and returns the new path. Afterwards the
// checkpoint cannot be promoted again.
func (r *Replica) ActivatePromotedCheckpoint(ctx context.Context) (ramPath string, _ error) {
	if err := r.acquire(ctx); err != nil {
		return "", fmt.Errorf("activate %s: %w", r.cfg.Name, err)
	}
	defer r.release()
	if !r.promoted || !r.hasMemory {
		return "", fmt.Errorf("activate %s: the replica has not been promoted: %w", r.cfg.Name, ErrNoCheckpoint)
	}
	if err := r.rollBack(); err != nil {
		return "", fmt.Errorf("activate %s: %w", r.cfg.Name, err)
	}
	path := r.ramPath(r.cfg.Name + ".ram")
	if err := r.files.rename(r.ramPath(r.rec.Commit.RAM), path); err != nil {
		return "", fmt.Errorf("activate %s: %w", r.cfg.Name, err)
	}
	r.hasMemory = false
	r.removeReverseDelta(r.rec)
	r.removeVolatile()
	return path, nil
}

// rollBack rolls the disks back to the checkpoint and releases them.
func (r *Replica) rollBack() error {
	if r.rolledBack {
		return nil
	}
	sequence := r.rec.Commit.Begin.Sequence
	if err := r.rollTo(sequence); err != nil {
		return fmt.Errorf("roll disks back to %d: %w", sequence, err)
	}
	if err := r.cfg.Disks.Close(); err != nil {
		return fmt.Errorf("release the disks: %w", err)
	}
	r.rolledBack = true
	return nil
}

// rollTo rolls all disks back to a checkpoint. A power cut must not leave the rollback partly done,
// so rollTo first makes the undo logs durable, then records the intent in record.RollbackTarget, and only
// then changes a disk. It clears the intent before the guest runs, so the guest's new writes are
// never rolled back.
func (r *Replica) rollTo(sequence uint64) error {
	setRolling := func(rolling uint64) error {
		next := *r.rec
		next.RollbackTarget = rolling
		return r.store(&next)
	}
	if err := r.cfg.Disks.Rollback(sequence, func() error { return setRolling(sequence) }); err != nil {
		return err
	}
	return setRolling(0)
}

// resumeRollback completes an interrupted rollback.
func (r *Replica) resumeRollback() error {
	if r.rec.RollbackTarget == 0 || r.rolledBack {
		return nil
	}
	if err := r.rollTo(r.rec.RollbackTarget); err != nil {
		return fmt.Errorf("finish the rollback of the disks to %d: %w", r.rec.RollbackTarget, err)
	}
	return nil
}

// InvalidateCheckpoints durably makes every checkpoint up to (epoch, sequence) unusable, because
// the guest was stopped deliberately and must not be resumed. A newer checkpoint, from a later
// start of the guest, remains valid.
func (r *Replica) InvalidateCheckpoints(ctx context.Context, epoch, sequence uint64, reason string) error {
	if err := r.acquire(ctx); err != nil {
		return fmt.Errorf("invalidate the checkpoints of %s: %w", r.cfg.Name, err)
	}
	defer r.release()
	if err := r.invalidate(epoch, sequence, reason); err != nil {
		return fmt.Errorf("invalidate the checkpoints of %s up to %d/%d: %w", r.cfg.Name, epoch, sequence, err)
	}
	return nil
}

func (r *Replica) invalidate(epoch, sequence uint64, reason string) error {
	if r.promoted {
		return ErrPromoted
	}
	if floor := r.floor.Load(); epoch < floor {
		return fmt.Errorf("the replica is at epoch %d: %w", floor, errStaleEpoch)
	}
	if err := r.recoverIfBroken(); err != nil {
		return err
	}
	next := *r.rec
	if v := next.Invalidation; v == nil || (beginMessage{Epoch: v.Epoch, Sequence: v.Sequence}).isBefore(epoch, sequence) {
		next.Invalidation = &invalidationMessage{Epoch: epoch, Sequence: sequence, Reason: reason[:min(len(reason), maxText)]}
	}
	if c := next.Commit; c != nil && !(beginMessage{Epoch: epoch, Sequence: sequence}).isBefore(c.Begin.Epoch, c.Begin.Sequence) {
		next.Commit, next.Previous = nil, nil
	}
	if err := r.writeRecord(&next); err != nil {
		if errors.Is(err, errRecordUncertain) {
			r.broken = err
		}
		return err
	}
	old := r.rec
	r.rec = &next
	if next.Commit == nil && next.RollbackTarget == 0 { // the undo logs would otherwise grow to the size of the disks
		if err := r.cfg.Disks.DropMarkers(max(sequence, sequence+1)); err != nil {
			r.cfg.Log.Warn("cannot shorten the disks' undo log", "guest", r.cfg.Name, "error", err)
		}
	}
	if old.Commit == nil || next.Commit != nil {
		return nil
	}
	r.hasMemory = false
	r.committed.Store(false)
	r.removeReverseDelta(old)
	r.removeVolatile()
	if err := r.files.remove(r.ramPath(old.Commit.RAM)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		r.cfg.Log.Warn("cannot remove the RAM of an invalidated checkpoint", "guest", r.cfg.Name, "error", err)
	}
	return nil
}

// Remove permanently deletes the record and RAM files of a deleted guest's replica, but not its
// disks. The replica must be closed.
func Remove(cfg Config) error {
	flock, err := lockDir(cfg.Dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("remove replica of %s: %w", cfg.Name, err)
	}
	defer filelock.UnlockAndClose(flock)
	r := &Replica{cfg: cfg}
	if err := errors.Join(r.removeFiles(), os.RemoveAll(cfg.Dir)); err != nil {
		return fmt.Errorf("remove replica of %s: %w", cfg.Name, err)
	}
	return nil
}
