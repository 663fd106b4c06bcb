package replica

import (
	"context"
	"errors"
	"fmt"
	"os"

	"vmctl/vm/memory"
)

// Status describes a replica and its committed checkpoint.
type Status struct {
	MinAcceptedEpoch  uint64 // lowest ownership epoch that the replica accepts
	Epoch             uint64 // epoch of the committed checkpoint
	Sequence          uint64 // sequence of the committed checkpoint; 0 if there is none
	FullImageSequence uint64 // sequence of the last checkpoint that carried all RAM
	Time              int64  // wall-clock time of the pause, in Unix nanoseconds
	RunState          string // QEMU's run state before the pause
	HasMemory         bool   // the checkpoint's RAM is available
	Resumable         bool   // the guest can be resumed from the checkpoint
	InvalidReason     string // why there is no checkpoint, if the checkpoints were invalidated
	RAMPath           string // the checkpoint's RAM file; changes whenever all RAM is sent again
	IncomingRAMPath   string // RAM file of an incoming image, if no valid image exists; see PrepareRAMFile
	RAMSize           int64  // bytes
	AllocatedRAMBytes int64  // memory allocated to the RAM file
	DeviceStateBytes  int    // size of the device state
}

// Status returns the replica's status. It waits for a commit in progress to finish.
func (r *Replica) Status(ctx context.Context) (Status, error) {
	if err := r.acquire(ctx); err != nil {
		return Status{}, fmt.Errorf("status of the replica of %s: %w", r.cfg.Name, err)
	}
	defer r.release()
	s := Status{MinAcceptedEpoch: r.floor.Load()}
	if r.rec.Invalidation != nil && r.rec.Commit == nil {
		s.InvalidReason = r.rec.Invalidation.Reason
	}
	s.IncomingRAMPath = r.incomingPath()
	c := r.rec.Commit
	if c == nil {
		return s, nil
	}
	s.Epoch, s.Sequence, s.FullImageSequence, s.Time = c.Begin.Epoch, c.Begin.Sequence, c.Begin.Root, c.Begin.Time
	s.RunState, s.RAMSize, s.DeviceStateBytes = c.Begin.RunState, c.Begin.RAMSize, len(c.BlobData)
	s.HasMemory = r.hasMemory
	s.Resumable = s.HasMemory && r.broken == nil
	if s.HasMemory {
		s.RAMPath = r.ramPath(c.RAM)
		bytes, err := memory.AllocatedBytes(s.RAMPath)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return s, err
		}
		s.AllocatedRAMBytes = bytes
	}
	return s, nil
}

// HasCommittedSinceOpen reports whether this Replica has committed a checkpoint. It is true before
// the owner receives the acknowledgement. Unlike Status, it does not wait for the commit lock.
func (r *Replica) HasCommittedSinceOpen() bool { return r.committed.Load() }

// IsReceivingMigrationRounds reports whether the newest checkpoint that has begun to arrive is a round of a
// migration. It does not wait for the commit lock.
func (r *Replica) IsReceivingMigrationRounds() bool { return r.inRounds.Load() }
