package replication

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/memory"
	"vmctl/vm/specs"
)

// PromotionStartMode says how a guest is started after a failover or switchover.
type PromotionStartMode int

// Values of PromotionStartMode.
const (
	StayStopped          PromotionStartMode = iota // do not start the guest
	BootFromDisks                                  // boot from the disks
	ResumeFromCheckpoint                           // resume from the last checkpoint
)

// switchoverWindow distinguishes a switchover from a failover. If the owner was seen within this
// time, the change was planned, because no lease expires that soon after a heartbeat.
const switchoverWindow = 800 * time.Millisecond

// Promote turns the local replica into the guest after the lease core has made this node the owner.
// It returns a nil machine if the guest was not resumed; the guest then stays stopped or the caller
// boots it. A machine with RunStateAfterHold must be passed to guestHolder.HoldArrival.
func (s *Secondary) Promote(ctx context.Context, failover ha.TakeOver, mode PromotionStartMode) (m *state.Machine, err error) {
	began, name := time.Now(), s.guest.Name()
	var how string
	var failure error
	var finalCheckpoint uint64
	if s.guest.Spec().HasSharedDisks() {
		if finalCheckpoint, err = s.Shared.acquire(ctx, failover.Epoch); err != nil {
			return nil, err
		}
		if mode == ResumeFromCheckpoint && finalCheckpoint == 0 {
			mode = BootFromDisks
		}
	}
	if err := s.renewGenerationIDIf(mayLackWrites(failover)); err != nil {
		return nil, err
	}
	if hasOwnDisks(s.guest.State().LocalState(), failover.Epoch) {
		return s.takeBack(ctx, failover, mode)
	}
	if err := s.checkOrSalvage(ctx); err != nil {
		return nil, err
	}
	if err := s.rescueUnresyncedWrites(ctx); err != nil {
		return nil, err
	}
	if err := s.Diverged.makeWholeBeforePromotion(ctx); err != nil {
		return nil, err
	}
	mayUseMemory := !s.guest.State().LocalState().DamageAccepted // the disks may no longer match it
	s.DropMemory()
	s.guest.Ledger().PromoteReplica()
	defer func(was *records.DivergedBlockLog) {
		if s.guest.State().LocalState().Retained == nil {
			s.Diverged.reportRetentionEnded(was, "this node owns the guest again")
		}
	}(s.guest.State().LocalState().Retained)
	if mode != StayStopped && mayUseMemory {
		if m, err = s.PostCopyEndpoint().resumeIncoming(ctx, failover); m != nil {
			how = "ahead of its memory, which follows from node " + s.guest.State().LocalState().PostCopy.From
		} else if err != nil && ctx.Err() == nil {
			s.PostCopyEndpoint().reportMemoryLost(err)
		}
	}
	if m == nil && mode == ResumeFromCheckpoint && mayUseMemory {
		if m, how, failure = s.resumeFromReplica(ctx, failover, finalCheckpoint); errors.Is(failure, errMustBoot) {
			s.host.Journal.Record(events.Info, "guest-taken", name, fmt.Sprintf("%s boots from its newest disks, because %v", name, failure))
			failure = nil
		}
	}
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	if errors.Is(failure, syscall.ENOSPC) || errors.Is(failure, vm.ErrMissingPrerequisite) {
		return nil, failure // the checkpoint is not at fault and is retained
	}
	if m == nil {
		s.Standby.Stop("cannot resume the guest")
		if err := s.promoteDisksForBoot(ctx, failover.Epoch); err != nil {
			return nil, err
		}
		s.freeReplicaMemory() // before the boot, which may need as much
	}
	if mode == StayStopped { // record the images' change times now, to detect later edits of the stopped guest's disks
		if err := s.guest.Ledger().FingerprintPromotedImages(); err != nil {
			s.guest.Log.Error("cannot store the disk ledger", "error", err)
		}
	}
	s.guest.FinishFailover()
	s.host.Runner.Core.Submit(ha.TakeOverCompleted{Guest: ha.GuestID(s.guest.ID), Epoch: failover.Epoch})
	severity := events.Warning
	if !failover.Fast && began.Sub(s.partnerLastSeen()) < switchoverWindow {
		severity = events.Info
	}
	switch {
	case m != nil:
		s.host.Journal.Record(severity, "guest-resumed", name, fmt.Sprintf("%s resumed here in %d ms %s", name, time.Since(began).Milliseconds(), how))
	case failure != nil:
		return nil, failure
	case mode == StayStopped:
		s.discardUndo()
		s.host.Journal.Record(severity, "guest-taken", name, fmt.Sprintf("this node owns %s now, epoch %d; the guest stays stopped", name, failover.Epoch))
	}
	return m, nil
}

// resumeFromReplica resumes the guest from its last checkpoint, or from the previous one if QEMU
// rejects the last. The returned string describes the method for the event log. If only is not 0, no
// other checkpoint may be used, because shared disks cannot be rolled back. It returns errMustBoot if
// the guest's own protection level rules the checkpoint out.
func (s *Secondary) resumeFromReplica(ctx context.Context, failover ha.TakeOver, only uint64) (*state.Machine, string, error) {
	if !s.Standby.Exists() { // a running standby proves that this host can run the guest
		if err := s.host.Runner.Platform.CheckPrerequisites(s.guest.Spec()); err != nil {
			return nil, "", fmt.Errorf("resume %s: %w", s.guest.Name(), err)
		}
	}
	awaitTraffic := s.Standby.attractTraffic()
	defer awaitTraffic()
	rep, err := s.open(ctx)
	if err != nil {
		return nil, "", err
	}
	own := s.guest.State().Record().OwnProtection()
	last, err := rep.Promote(ctx, failover.Epoch)
	if !own.ResumesOnFailover() && (errors.Is(err, replica.ErrNoCheckpoint) || errors.Is(err, replica.ErrInvalidated)) {
		return nil, "", errMustBoot
	}
	if err == nil && only != 0 && (last.Sequence != only || last.SourceEpoch+1 != failover.Epoch) {
		err = fmt.Errorf("checkpoint %d is older than the guest's shared disks", last.Sequence)
	}
	if err != nil {
		return nil, "", err
	}
	rollsBack := rep.HasWritesAfter(last.Sequence)
	if !mayResume(own, last, rollsBack) {
		return nil, "", errMustBoot
	}
	if err := s.renewGenerationIDIf(resumeRewritesPast(own, failover, last, rollsBack)); err != nil {
		return nil, "", err
	}
	runState := s.runStateAfterResume(last)
	err = s.guest.UpdateLocalState(func(p *records.LocalState) {
		if rollsBack {
			p.Takeover = &records.Takeover{Epoch: p.Prepared, Kept: records.KeptToCheckpoint}
		} else if p.Takeover == nil { // an earlier attempt may have rolled the disks back already
			p.Takeover = &records.Takeover{Epoch: p.Prepared, Kept: records.KeptAll}
		}
		p.Replica, p.Epoch = true, failover.Epoch
		storeResuming(p, runState, failover.SourceInSync)
		p.From, p.SwitchedOver, p.PostCopy, p.Retained = switchoverPointOf(last), nil, nil, nil
	})
	if err != nil {
		return nil, "", err
	}
	awaitTraffic()
	m, how, err := s.resumeFromCheckpoint(ctx, failover.Epoch, last, rep)
	if errors.Is(err, vm.ErrDeviceStateLoad) && ctx.Err() == nil && only == 0 && mayResumePrevious(own) {
		if full := s.checkMemorySpace(last); full != nil {
			return nil, "", fmt.Errorf("%w: %w", full, err)
		}
		m, how, err = s.resumeFromPrevious(ctx, failover.Epoch, last, rep, err)
	} else if err == nil {
		// Output buffering may have been turned off after the checkpoint was taken, so check the
		// protection level too. The level is enough to tell, because it always changes before
		// buffering starts or stops.
		m.OutputWasBuffered = last.OutputBuffered && s.guest.Spec().Protection.Level == specs.ProtectFT
	}
	if err != nil {
		return nil, "", err
	}
	if failover.SourceInSync {
		m.RunStateAfterHold = runStateFor(runState == string(vm.StateRunning))
	}
	s.CloseReplicaAfterResume()
	return m, how, nil
}

func switchoverPointOf(c replica.Checkpoint) *records.SwitchoverPoint {
	return &records.SwitchoverPoint{Epoch: c.SourceEpoch, Sequence: c.Sequence}
}

// checkMemorySpace returns an ENOSPC error if the RAM directory cannot hold the pages that the
// guest has not touched yet. QEMU dies if it writes to such a page while loading its state, and the
// previous checkpoint would fail the same way.
func (s *Secondary) checkMemorySpace(from replica.Checkpoint) error {
	allocated, err := memory.AllocatedBytes(from.RAMPath)
	if err != nil {
		return nil
	}
	free, err := disk.FreeSpace(s.host.RAMDir)
	if needed := from.RAMSize - allocated; err == nil && free < needed {
		return fmt.Errorf("resume %s: its memory may need %d MiB more, but only %d MiB are free at %s: %w",
			s.guest.Name(), needed>>20, free>>20, s.host.RAMDir, syscall.ENOSPC)
	}
	return nil
}

// CloseReplicaAfterResume closes the replica after the guest has resumed from it, and records that
// the failover is complete. If the agent dies before the record is stored, the next agent has to
// check IsFailoverIncomplete.
func (s *Secondary) CloseReplicaAfterResume() {
	s.Close()
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Prepared, p.Resuming = 0, "" }); err != nil {
		s.guest.Log.Warn("cannot record that the guest was resumed; the next agent will detect it", "error", err)
	}
}

// resumeFromCheckpoint resumes the guest in its standby or, if that fails, in a new QEMU.
func (s *Secondary) resumeFromCheckpoint(
	ctx context.Context, epoch uint64, last replica.Checkpoint, rep *checkpoint.Replica,
) (m *state.Machine, how string, err error) {
	from := fmt.Sprintf("from checkpoint %d, epoch %d, ", last.Sequence, epoch)
	m, standbyErr := s.Standby.resume(ctx, epoch, s.savedState(last, rep))
	if standbyErr == nil {
		return m, from + "by its standby", nil
	}
	if ctx.Err() != nil {
		return nil, "", context.Cause(ctx)
	}
	if !errors.Is(standbyErr, errNoStandby) {
		s.warn("standby-failed", fmt.Sprintf("resuming %s in a new QEMU, because its standby failed: %s", s.guest.Name(), events.JoinLines(standbyErr.Error())))
	}
	// Get the checkpoint from the replica again, for a new QEMU. The replica refuses if the failed
	// standby may already have run the guest.
	if last, err = rep.Promote(ctx, epoch); err != nil {
		return nil, "", errors.Join(standbyErr, err)
	}
	if m, err = s.resumeInNewQEMU(ctx, epoch, last, rep); err != nil {
		return nil, "", err
	}
	return m, from + "by a QEMU started for it: " + events.JoinLines(standbyErr.Error()), nil
}

// resumeFromPrevious resumes the guest from the checkpoint before the one that failed to load. The
// disks are rolled back only after a successful load, so a fallback to booting uses the newest
// disks.
func (s *Secondary) resumeFromPrevious(
	ctx context.Context, epoch uint64, last replica.Checkpoint, rep *checkpoint.Replica, loadErr error,
) (m *state.Machine, how string, err error) {
	if err := s.renewGenerationIDIf(true); err != nil {
		return nil, "", errors.Join(loadErr, err)
	}
	if err := rep.RevertToPreviousCheckpoint(ctx); err != nil {
		return nil, "", errors.Join(loadErr, err)
	}
	previous, err := rep.Promote(ctx, epoch)
	if err != nil {
		return nil, "", errors.Join(loadErr, err)
	}
	why := fmt.Sprintf("checkpoint %d was not usable: %s", last.Sequence, events.JoinLines(loadErr.Error()))
	err = s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.From, p.Takeover = switchoverPointOf(previous), &records.Takeover{Epoch: p.Prepared, Kept: records.KeptToCheckpoint}
	})
	if err != nil {
		return nil, "", errors.Join(loadErr, err)
	}
	s.warn("checkpoint-failed", fmt.Sprintf("resuming %s from checkpoint %d, the one before the last: %s", s.guest.Name(), previous.Sequence, why))
	if m, err = s.resumeInNewQEMU(ctx, epoch, previous, rep); err != nil {
		return nil, "", fmt.Errorf("checkpoint %d: %w; before it checkpoint %d: %w", last.Sequence, loadErr, previous.Sequence, err)
	}
	return m, fmt.Sprintf("from checkpoint %d, the one before the last, epoch %d, by a QEMU started for it: %s", previous.Sequence, epoch, why), nil
}

// promoteDisks makes the replica's disks the guest's own, including the last replicated write. The
// extra functions modify the stored state in the same update.
func (s *Secondary) promoteDisks(ctx context.Context, epoch uint64, extra ...func(*records.LocalState)) error {
	if local := s.guest.State().LocalState(); local.Prepared == 0 && local.Epoch == epoch {
		// A previous agent promoted the disks and died before the lease core stored the failover.
		return checkpoint.DiscardIdentity(s.replicaDir())
	}
	rep, err := s.open(ctx)
	if err != nil {
		return err
	}
	local, content := s.guest.State().LocalState(), rep.DiskConsistency()
	if err := rep.PromoteDisks(ctx, epoch); err != nil && !errors.Is(err, replica.ErrPromoted) {
		return err
	}
	if failover, asOf := s.guest.State().PendingFailover(), rep.SetBackTo(); !asOf.IsZero() && failover != nil && failover.HasAllWrites {
		content.HasPreResyncContent, content.Consistent = false, true // the guest has not run since that resync began; see hold.go
	} else if !asOf.IsZero() {
		s.warn("disks-set-back", fmt.Sprintf("a disk resync was incomplete. The disks were restored to their state before the resync, from %s, "+
			"%s ago. Later writes are lost", asOf.UTC().Format(time.RFC3339), time.Since(asOf).Round(time.Second)))
	}
	s.Close()
	for _, d := range local.Disks { // the former owner gives up its disks on the word of the record below
		if err := disk.Sync(s.replicaDisk(d.Name)); err != nil {
			return err
		}
	}
	if !content.Consistent {
		s.warnIfUnflushed()
	}
	err = s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.Takeover = &records.Takeover{Epoch: p.Prepared, Kept: keptByBoot(local, s.guest.Boot.ID(), content)}
		if p.From, p.SwitchedOver, p.Retained = nil, nil, nil; p.Takeover.Kept == records.KeptAll {
			p.From = &records.SwitchoverPoint{Epoch: p.Prepared}
		}
		p.Replica, p.Seed, p.Epoch, p.Prepared, p.Resuming, p.PostCopy = true, false, epoch, 0, "", nil
		p.DamageAccepted = false
		for _, change := range extra {
			change(p)
		}
	})
	if err != nil {
		return err
	}
	return checkpoint.DiscardIdentity(s.replicaDir()) // last, because a repeated promotion reads from it what the disks hold
}

// keptByBoot returns which of the replica's writes a guest has if it boots from the replica's disks.
func keptByBoot(local records.LocalState, bootID string, content mirror.ReplicaConsistency) records.KeptWrites {
	hasRebooted := len(local.Disks) > 0 && local.BootID != bootID
	switch {
	case local.DamageAccepted, content.HasPreResyncContent, !content.Consistent && (content.Unflushed || hasRebooted):
		return records.KeptUnknown
	case content.Crashed: // the power cut has cost only writes that the guest was not promised yet
		return records.KeptToCheckpoint
	case local.Takeover != nil: // a resume has failed, possibly after its rollback
		return local.Takeover.Kept
	}
	return records.KeptAll
}

// warnIfUnflushed logs a warning if this host has rebooted since an inconsistent replica was last written.
// A power loss may have dropped any of its last writes.
func (s *Secondary) warnIfUnflushed() {
	if local := s.guest.State().LocalState(); len(local.Disks) == 0 || local.BootID == "" || local.BootID == s.guest.Boot.ID() {
		return
	}
	text := fmt.Sprintf("%s continues from the disks of its replica, and this host restarted after they were written. If the host lost power then, "+
		"up to one second of the last writes is missing", s.guest.Name())
	s.warn("disks-unflushed", text)
}
