package replication

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/state"
	"vmctl/vm/disk"
)

// No stream connects a stopped guest with its replica, so both hosts check by other means that the two still match.

// editCheckTimeout limits the wait for storage that hangs.
const editCheckTimeout = 5 * time.Second

var errEditedDuringCopy = errors.New("an image was modified outside of vmctl during the copy")

// HasEditedImages reports whether a disk of the stopped guest has changed on this node since the last resync began.
func (s *localImages) HasEditedImages(ctx context.Context) (bool, error) {
	return hasEditedImages(ctx, s.guest)
}

func hasEditedImages(ctx context.Context, g *state.Guest) (bool, error) {
	var names []string
	for _, d := range g.Spec().LocalDisks() {
		names = append(names, d.Name)
	}
	ctx, cancel := context.WithTimeout(ctx, editCheckTimeout)
	defer cancel()
	return disk.WithinDeadline(ctx, g.Layout.DisksDir(), func() (bool, error) { return g.Ledger().HasEditedImages(names) })
}

func (s *localImages) checkImagesUnedited(ctx context.Context) error {
	edited, err := s.HasEditedImages(ctx)
	if edited {
		return errEditedDuringCopy
	}
	return err
}

// closeIfEdited closes the replica of a stopped guest if one of its images was modified, so that the owner has it resynced.
func (s *Secondary) closeIfEdited(ctx context.Context) {
	now := s.guest.State()
	if now.Replica() == nil || now.IsOwner() || !now.IsStoppedAndIdle() || !s.replicaMu.TryLock() {
		return
	}
	defer s.replicaMu.Unlock()
	edited, _ := hasEditedImages(ctx, s.guest) // closeIfDamaged reports a missing image
	if edited && !s.wasClosedForEdit {         // only once, because the resync opens it again
		s.closeLocked()
		s.warn("replica-rebuilt", fmt.Sprintf("the replica of %s has to be resynced, because one of its images was modified", s.guest.Name()))
	}
	s.wasClosedForEdit = edited
}

// PrepareStoppedTakeover makes the replica's disks durable, and returns their epoch. It fails unless the guest could boot
// from them.
func (s *Secondary) PrepareStoppedTakeover(ctx context.Context) (epoch uint64, _ error) {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	now := s.guest.State()
	if now.IsOwner() { // an earlier request has succeeded, and the replica is being promoted
		return now.Epoch(), nil
	}
	if epoch = now.Epoch(); !hasLeftDisks(&now) { // those were flushed for the switchover
		if err := s.syncCompleteReplica(ctx); err != nil {
			return 0, err
		}
		epoch = now.LocalState().Prepared
	}
	edited, err := hasEditedImages(ctx, s.guest)
	if edited {
		return 0, errReplicaEdited
	}
	return epoch, err
}

// syncCompleteReplica makes the replica durable, and fails unless it has a consistent state. The lease record tells whether
// that state is the newest. The caller must hold s.replicaMu.
func (s *Secondary) syncCompleteReplica(ctx context.Context) error {
	now := s.guest.State()
	if now.LocalState().Seat != now.Seat() {
		return errNoReplica
	}
	rep, err := s.openLocked(ctx)
	if err != nil {
		return err
	}
	if damage := s.examineLocked(ctx); damage != nil {
		return fmt.Errorf("the replica is damaged: %w", damage)
	}
	if err := rep.SyncDisks(); err != nil {
		return fmt.Errorf("make the replica durable: %w", err)
	}
	if content := rep.DiskConsistency(); len(now.LocalState().Disks) > 0 && !content.HasPreResyncContent && (!content.Consistent || content.Unflushed) {
		return errors.New("the replica here is not complete")
	}
	return nil
}
