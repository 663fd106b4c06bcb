package replication

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/replica"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// The source of a switchover is in sync from the start of the new epoch. Until the destination's link turns its disks into a
// replica, they are as the guest left them, and so is its memory. If the destination fails meanwhile, the source takes the guest back.

// hasLeftDisks reports whether the local disks are as the guest left them in the switchover that began the current epoch.
func hasLeftDisks(now *state.State) bool {
	local := now.LocalState()
	return local.SwitchedOver != nil && local.Prepared == 0 && local.SwitchedOver.Epoch == local.Epoch && local.Epoch+1 == now.Epoch() &&
		local.DiskFailure == "" && !hasEndedSeat(*now)
}

// sourceCandidate is the result of Secondary.candidate for such disks.
func (s *Secondary) sourceCandidate(now state.State) ha.StandbyReplicaReport {
	return ha.StandbyReplicaReport{Guest: seat.ID{UUID: s.guest.ID, Number: now.Seat()}.Guest(), Ready: true, Epoch: now.Epoch()}
}

// awaitEndOfSwitchover lets the destination's first link wait until the source has flushed its disks and QEMU has exited.
func (s *Secondary) awaitEndOfSwitchover(ctx context.Context) {
	_ = s.guest.Await(ctx, func(now *state.State) bool { // the caller refuses the link otherwise
		return !now.IsRunning() && (now.LocalState().Prepared != 0 || hasLeftDisks(now))
	})
}

// reuseLeftDisks turns the disks into the replica, unless that would set them aside. The caller must hold s.replicaMu.
func (s *Secondary) reuseLeftDisks(ctx context.Context, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	local := s.guest.State().LocalState()
	if request.Grow || local.Seat != request.Seat || s.reusableSwitchoverPoint(local, request) == nil || len(s.detachedUserFiles(request)) > 0 {
		return nil, refuse(model.Conflict, "the disks that the guest left here cannot become its replica without a copy")
	}
	return s.rebuild(ctx, request)
}

// convertLeftDisks turns the disks into a replica of their own sizes, for an owner that is in sync with them but names no
// switchover. It is about to change a stopped guest's disks, or has taken the guest back. The caller must hold s.replicaMu.
func (s *Secondary) convertLeftDisks(ctx context.Context, request records.OpenReplicaRequest) error {
	if err := s.noteStoppedTakeover(); err != nil { // such disks count as left too
		return err
	}

	now := s.guest.State()
	local, isInSync := now.LocalState(), request.Grow || request.InSync && request.From == nil
	if !isInSync || !hasLeftDisks(&now) || !s.areLeftDisksSuperseded(local, request) {
		return nil
	}
	request.Disks, request.From, request.Grow = s.reusableDisks(local, request), local.SwitchedOver, false
	_, err := s.reuseLeftDisks(ctx, request)
	return err
}

func (s *localGuest) leftMemoryPath() string { return s.guest.Layout.RAMPath() + ".left" }

// KeepMemory retains the memory and the device state of a guest that is paused for its switchover, beyond the exit of QEMU. It
// skips a guest with protection ft, because the destination may release output that this state knows nothing of.
func (s *Secondary) KeepMemory(final *replica.OutgoingCheckpoint) {
	if s.DropMemory(); final == nil || s.guest.State().Record().OwnProtection().Level == specs.ProtectFT {
		return
	}
	if err := os.Link(s.guest.Layout.RAMPath(), s.leftMemoryPath()); err != nil {
		s.guest.Log.Warn("cannot retain the guest's memory; it boots if the destination fails during the switchover", "error", err)
		return
	}
	s.Standby.leftMemory.Store(final)
}

// DropMemory frees what KeepMemory has retained, also for a previous agent.
func (s *Secondary) DropMemory() {
	s.Standby.leftMemory.Store(nil)
	if err := os.Remove(s.leftMemoryPath()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.guest.Log.Warn("cannot free the memory that the guest has left here", "error", err)
	}
}

// dropObsoleteMemory frees the retained memory once the destination has a link, or has continued without this node.
func (s *Secondary) dropObsoleteMemory(ctx context.Context) {
	if s.Standby.leftMemory.Load() == nil {
		return
	}
	status, err := s.host.Leases.GuestStatus(ctx, s.guest.ID)
	if err != nil {
		return
	}
	if len(status.Guests) == 0 || status.Guests[0].Outdated && status.Guests[0].Owner != status.Self || s.guest.State().LocalState().Prepared != 0 {
		s.DropMemory()
	}
}

// hasOwnDisks reports whether a failover to this node finds no replica, but the disks of an earlier epoch on it.
func hasOwnDisks(local records.LocalState, epoch uint64) bool {
	return local.Prepared == 0 && local.Epoch != 0 && local.Epoch < epoch
}

// takeBack is Promote for such disks. It resumes the guest if this node still has its memory.
func (s *Secondary) takeBack(ctx context.Context, failover ha.TakeOver, mode PromotionStartMode) (m *state.Machine, _ error) {
	defer s.DropMemory()
	local, name, final := s.guest.State().LocalState(), s.guest.Name(), s.Standby.leftMemory.Load()
	kept := records.KeptUnknown
	if local.SwitchedOver != nil && local.Epoch+2 == failover.Epoch {
		kept = records.KeptAll
	}
	runState := ""
	if final != nil && kept == records.KeptAll && mode != StayStopped && !s.guest.Spec().HasSharedDisks() {
		runState = s.runStateAfterResume(replica.Checkpoint{RunState: final.RunState})
	}
	err := s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.Epoch, p.Resuming, p.Takeover = failover.Epoch, runState, &records.Takeover{Epoch: failover.Epoch - 1, Kept: kept}
		p.From, p.SwitchedOver, p.SwitchoverEpoch, p.PostCopy = nil, nil, 0, nil
	})
	if err != nil {
		return nil, err
	}
	if err := s.host.postCopyStore().RemoveGuest(s.guest.ID); err != nil {
		s.guest.Log.Warn("cannot remove the memory of a failed post-copy migration", "error", err)
	}
	how := "with the disks that it left here"
	if runState != "" {
		if m, err = s.resumeLeftMemory(ctx, failover.Epoch, final, runState); err == nil {
			how = "and continues where it left"
		} else if ctx.Err() == nil {
			s.PostCopyEndpoint().reportMemoryLost(err)
		}
		s.CloseReplicaAfterResume()
	}
	s.guest.FinishFailover()
	s.host.Runner.Core.Submit(ha.TakeOverCompleted{Guest: ha.GuestID(s.guest.ID), Epoch: failover.Epoch})
	s.host.Journal.Record(events.Warning, "guest-taken", name, fmt.Sprintf("%s is back on this node at epoch %d, %s", name, failover.Epoch, how))
	return m, nil
}

func (s *Secondary) resumeLeftMemory(ctx context.Context, epoch uint64, final *replica.OutgoingCheckpoint, runState string) (*state.Machine, error) {
	ram := s.guest.Layout.RAMPath()
	if err := os.Rename(s.leftMemoryPath(), ram); err != nil {
		return nil, err
	}
	s.guest.Ledger().InvalidateModifiedImages()
	m, err := s.host.Runner.StartFromSavedState(ctx, s.guest, epoch, run.SavedState{
		Devices: final.DeviceState, RAM: ram, Connections: final.Connections,
		CapturedAt: func() time.Time { return time.Unix(0, final.Time).Add(-final.ClockLag) },
		ShouldRun:  func() bool { return runState == string(vm.StateRunning) },
		Commit:     func(context.Context) error { return nil },
	}, vm.StartOptions{UseReplicaDisks: s.guest.State().LocalState().Replica})
	if err != nil {
		s.host.Runner.CleanUpAfterExit(s.guest)
	}
	return m, err
}
