package replication

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/task"
	"vmctl/vm/disk"
)

// A damaged replica is closed. That ends its streams, so that the owner marks it outdated and has it rebuilt, and it rules out a
// failover. Until the rebuild nothing is deleted: the user may put a file back.

var errImageLost = errors.New("it was deleted or replaced")

func isDamage(err error) bool {
	return errors.Is(err, errImageLost) || checkpoint.IsReplicaDamaged(err)
}

// CheckReplicaIntact examines the replica's files now, and returns their damage.
func (s *Secondary) CheckReplicaIntact(ctx context.Context) error {
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	return s.examineLocked(ctx)
}

// closeIfDamaged is the periodic form of CheckReplicaIntact.
func (s *Secondary) closeIfDamaged(ctx context.Context) {
	rep := s.guest.State().Replica()
	if (rep == nil && s.knownDamage() == nil) || !s.replicaMu.TryLock() {
		return
	}
	defer s.replicaMu.Unlock()
	_ = s.examineLocked(ctx) // it publishes the result
}

// stoppedReplicaCheckInterval is how often the replica of a stopped guest is examined. That takes a few stat calls.
const stoppedReplicaCheckInterval = 5 * time.Second

// watchStoppedReplica stands in for the checks of holdReplica, which sleeps while the guest is stopped.
func (s *Secondary) watchStoppedReplica(ctx context.Context) {
	task.Every(ctx, stoppedReplicaCheckInterval, func() {
		now := s.guest.State()
		if now.IsStoppedAndIdle() && now.Replica() != nil {
			s.closeIfDamaged(ctx)
		}
	})
}

// examineLocked closes a damaged replica, and reopens one whose files are back. The caller must hold s.replicaMu.
func (s *Secondary) examineLocked(ctx context.Context) error {
	damage := s.findDamage(ctx)
	if damage != nil {
		s.closeLocked()
	} else if s.knownDamage() != nil {
		_, damage = s.openLocked(ctx)
	}

	if !isDamage(damage) {
		damage = nil
	}
	s.setDamage(damage)
	return damage
}

// findDamage returns nil unless the replica's images are known to be damaged. The caller must hold s.replicaMu.
func (s *Secondary) findDamage(ctx context.Context) error {
	now := s.guest.State()
	local, rep := now.LocalState(), now.Replica()
	if local.Prepared == 0 || (rep == nil && s.unmountedDisk() != "") {
		return nil
	}

	lost := s.lostImages()
	if len(lost) > 0 {
		return fmt.Errorf("%s: %w", lost[0], errImageLost)
	}
	known := s.knownDamage()
	if errors.Is(known, checkpoint.ErrImageModified) { // a full drive may have kept the images from recording that
		return known
	}

	check := rep.CheckImages
	if rep == nil {
		check = s.imageConfig(local).CheckImages
	}
	ctx, cancel := context.WithTimeout(ctx, editCheckTimeout)
	defer cancel()
	_, err := disk.WithinDeadline(ctx, s.replicaDir(), func() (struct{}, error) { return struct{}{}, check() })
	if !isDamage(err) {
		return nil
	}
	return err
}

func (s *Secondary) knownDamage() error {
	damage := s.damage.Load()
	if damage == nil {
		return nil
	}
	return *damage
}

// setDamage records an event for new damage. The caller must hold s.replicaMu.
func (s *Secondary) setDamage(damage error) {
	if damage != nil && s.knownDamage() == nil {
		text := fmt.Sprintf("the replica of %s is damaged, and cannot take over until it is rebuilt: %s", s.guest.Name(), events.JoinLines(damage.Error()))
		s.warn("replica-rebuilt", text)
	}
	s.damage.Store(&damage)
}

// rebuildDamaged is like rebuild, but makes the owner compare all data. The caller must hold s.replicaMu.
func (s *Secondary) rebuildDamaged(ctx context.Context, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	err := s.guest.Ledger().Invalidate("the replica was damaged")
	if err != nil {
		return nil, err
	}

	if errors.Is(s.knownDamage(), checkpoint.ErrImageModified) { // the logs continue, because most of their blocks are still right
		err = s.Diverged.noteModifiedBase()
		if err != nil {
			return nil, err
		}
	}
	return s.rebuild(ctx, request)
}

// replaceDamagedMemory makes the owner send all memory again if the checkpoint's RAM file is damaged.
func (s *Secondary) replaceDamagedMemory(ctx context.Context) {
	rep := s.guest.State().Replica()
	if rep == nil {
		return
	}
	path := rep.DropDamagedMemory(ctx)
	if path == "" {
		return
	}
	s.warn("replica-rebuilt", fmt.Sprintf("the memory of %s has to be copied again, because %s was deleted or has another length", s.guest.Name(), path))

	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	if s.guest.State().Replica() != rep {
		return
	}
	s.closeLocked()
	_, err := s.openLocked(ctx)
	if err != nil {
		s.guest.Log.Error("cannot open the replica", "error", err)
	}
}

// checkOrSalvage fails if the replica was damaged after the last check before this node became the owner, unless an
// operator has accepted that.
func (s *Secondary) checkOrSalvage(ctx context.Context) error {
	local := s.guest.State().LocalState()
	if local.Epoch != 0 { // the promotion has begun, and the guest may have written
		return nil
	}
	if local.DamageAccepted {
		return s.salvage(ctx)
	}

	damage := s.CheckReplicaIntact(ctx)
	if damage == nil {
		return nil
	}
	return fmt.Errorf("its replica is damaged: %w. Node %s still has its disks: switch this host off, and promote the guest there. "+
		"If that node is lost for good, run `vmctl ha promote %s --confirm-peer-off --accept-loss`", damage, s.partner(), s.guest.Name())
}
