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
	"vmctl/node/state"
	"vmctl/snapshot/checkpoint"
	"vmctl/snapshot/memory"
	"vmctl/snapshot/replica"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// StartMode says how a guest is started after a failover or switchover.
type Way int

// Values of StartMode.
const (
	Stay   Way = iota // do not start the guest
	Boot              // boot from the disks
	Resume            // resume from the last checkpoint
)

// switchoverWindow distinguishes a switchover from a failover. If the owner was seen within this
// time, the change was planned, because no lease expires that soon after a heartbeat.
const handedWithin = 800 * time.Millisecond

// Promote turns the local replica into the guest after the lease core has made this node the owner.
// It returns a nil machine if the guest was not resumed; the guest then stays stopped or the caller
// boots it.
func (s *StandbySide) TakeUp(ctx context.Context, taking ha.TakeOver, way Way) (m *state.Machine, err error) {
	began, name := time.Now(), s.guest.Name()
	var how string
	var failure error
	s.guest.Ledger().Promote()
	defer func(was *records.Retained) {
		if s.guest.Now().Place.Retained == nil {
			s.retentionEnded(was, "this node owns the guest again")
		}
	}(s.guest.Now().Place.Retained)
	if way != Stay {
		if m, err = s.Ahead().arrived(ctx, taking); m != nil {
			how = "ahead of its memory, which follows from node " + s.guest.Now().Place.Arriving.From
		} else if err != nil && ctx.Err() == nil {
			s.Ahead().notedLost(err)
		}
	}
	if m == nil && way == Resume {
		m, how, failure = s.fromReplica(ctx, taking)
	}
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	if errors.Is(failure, syscall.ENOSPC) || errors.Is(failure, vm.ErrLacks) {
		return nil, failure // the checkpoint is not at fault and is retained
	}
	if m == nil {
		s.EndWaiting("cannot resume the guest")
		if err := s.takeDisks(ctx, taking.Epoch); err != nil {
			return nil, err
		}
	}
	if way == Stay { // store it before the migration returns and the user can edit the disks
		if err := s.guest.Ledger().Promoted(); err != nil {
			s.guest.Log.Error("cannot store the disk ledger", "error", err)
		}
	}
	s.guest.Change(func(s *state.State) { s.Taking = nil })
	s.host.Runner.Core.Tell(ha.TakenOver{Guest: ha.GuestID(s.guest.ID), Epoch: taking.Epoch})
	severity := events.Warning
	if began.Sub(s.host.Heard()) < handedWithin {
		severity = events.Info
	}
	switch {
	case m != nil:
		s.host.Journal.Record(severity, "guest-resumed", name, fmt.Sprintf("%s resumed here in %d ms %s", name, time.Since(began).Milliseconds(), how))
	case failure != nil:
		return nil, failure
	case way == Stay:
		s.discardUndo()
		s.host.Journal.Record(severity, "guest-taken", name, fmt.Sprintf("this node owns %s now, epoch %d; the guest stays stopped", name, taking.Epoch))
	}
	return m, nil
}

// resumeFromReplica resumes the guest from its last checkpoint, or from the previous one if QEMU
// rejects the last. The returned string describes the method for the event log.
func (s *StandbySide) fromReplica(ctx context.Context, taking ha.TakeOver) (*state.Machine, string, error) {
	if s.waiting == nil { // a running standby already has all prerequisites
		if err := s.host.Runner.Platform.Lacks(s.guest.Spec()); err != nil {
			return nil, "", fmt.Errorf("resume %s: %w", s.guest.Name(), err)
		}
	}
	held, err := s.open(ctx)
	if err != nil {
		return nil, "", err
	}
	last, err := held.TakeOver(ctx, taking.Epoch)
	if err != nil {
		return nil, "", err
	}
	err = s.guest.WritePlace(func(p *records.Place) {
		p.Replica, p.Epoch, p.Resuming = true, taking.Epoch, s.stateAfter(last)
		p.From, p.Left, p.Arriving, p.Retained = momentOf(last), nil, nil, nil
	})
	if err != nil {
		return nil, "", err
	}
	m, how, err := s.fromCheckpoint(ctx, taking.Epoch, last, held)
	if errors.Is(err, vm.ErrState) && ctx.Err() == nil {
		if full := s.memoryFull(last); full != nil {
			return nil, "", fmt.Errorf("%w: %w", full, err)
		}
		m, how, err = s.fromBefore(ctx, taking.Epoch, last, held, err)
	} else if err == nil {
		// The level becomes ft before the gate is installed, and changes before the gate is
		// removed.
		m.Held = last.Held && s.guest.Spec().Protection.Level == vm.ProtectFT
	}
	if err != nil {
		return nil, "", err
	}
	s.Resumed()
	return m, how, nil
}

func momentOf(c replica.Checkpoint) *records.Moment {
	return &records.Moment{Epoch: c.From, Sequence: c.Sequence}
}

// checkMemorySpace returns an ENOSPC error if the RAM directory cannot hold the pages that the
// guest has not touched yet. QEMU dies if it writes to such a page while loading its state, and the
// previous checkpoint would fail the same way.
func (s *StandbySide) memoryFull(from replica.Checkpoint) error {
	taken, err := memory.Allocated(from.RAMPath)
	if err != nil {
		return nil
	}
	free, err := disk.Free(s.host.RAMDir)
	if more := from.RAMSize - taken; err == nil && free < more {
		return fmt.Errorf("resume %s: its memory may need %d MiB more, but only %d MiB are free at %s: %w", s.guest.Name(), more>>20, free>>20, s.host.RAMDir, syscall.ENOSPC)
	}
	return nil
}

// FinishResume closes a replica that has become the guest, and records that. If the agent dies
// before the record is stored, the next agent has to check IsFailoverIncomplete.
func (s *StandbySide) Resumed() {
	s.Close()
	if err := s.guest.WritePlace(func(p *records.Place) { p.Prepared, p.Resuming = 0, "" }); err != nil {
		s.guest.Log.Warn("cannot store that the guest was resumed; the next agent will find out", "error", err)
	}
}

// resumeFromCheckpoint resumes the guest in its standby or, if that fails, in a new QEMU.
func (s *StandbySide) fromCheckpoint(ctx context.Context, epoch uint64, last replica.Checkpoint, held *checkpoint.Replica) (m *state.Machine, how string, err error) {
	from := fmt.Sprintf("from checkpoint %d, epoch %d, ", last.Sequence, epoch)
	m, unspared := s.byStandby(ctx, epoch, last, held)
	if unspared == nil {
		return m, from + "by its standby", nil
	}
	if ctx.Err() != nil {
		return nil, "", context.Cause(ctx)
	}
	if !errors.Is(unspared, errNoStandby) {
		s.noted("standby-failed", fmt.Sprintf("resuming %s in a new QEMU, because its standby failed: %s", s.guest.Name(), events.OneLine(unspared.Error())))
	}
	// The checkpoint is still intact unless the guest may already have run.
	if last, err = held.TakeOver(ctx, epoch); err != nil {
		return nil, "", errors.Join(unspared, err)
	}
	if m, err = s.byNewMachine(ctx, epoch, last, held); err != nil {
		return nil, "", err
	}
	return m, from + "by a QEMU started for it: " + events.OneLine(unspared.Error()), nil
}

// resumeFromPrevious resumes the guest from the checkpoint before the one that failed to load. The
// disks are rolled back only after a successful load, so a fallback to booting uses the newest
// disks.
func (s *StandbySide) fromBefore(ctx context.Context, epoch uint64, last replica.Checkpoint, held *checkpoint.Replica, failed error) (m *state.Machine, how string, err error) {
	if err := held.StepBack(ctx); err != nil {
		return nil, "", errors.Join(failed, err)
	}
	before, err := held.TakeOver(ctx, epoch)
	if err != nil {
		return nil, "", errors.Join(failed, err)
	}
	why := fmt.Sprintf("checkpoint %d was not usable: %s", last.Sequence, events.OneLine(failed.Error()))
	if err := s.guest.WritePlace(func(p *records.Place) { p.From = momentOf(before) }); err != nil {
		return nil, "", errors.Join(failed, err)
	}
	s.noted("checkpoint-failed", fmt.Sprintf("resuming %s from checkpoint %d, the one before the last: %s", s.guest.Name(), before.Sequence, why))
	if m, err = s.byNewMachine(ctx, epoch, before, held); err != nil {
		return nil, "", fmt.Errorf("checkpoint %d: %w; before it checkpoint %d: %w", last.Sequence, failed, before.Sequence, err)
	}
	return m, fmt.Sprintf("from checkpoint %d, the one before the last, epoch %d, by a QEMU started for it: %s", before.Sequence, epoch, why), nil
}

// promoteDisks makes the replica's disks the guest's own, including the last replicated write. The
// extra functions modify the stored state in the same update.
func (s *StandbySide) takeDisks(ctx context.Context, epoch uint64, also ...func(*records.Place)) error {
	if place := s.guest.Now().Place; place.Prepared == 0 && place.Epoch == epoch {
		return nil // a previous agent did this and died before the lease core stored it
	}
	held, err := s.open(ctx)
	if err != nil {
		return err
	}
	whole := held.Content().Whole
	if err := held.TakeOverDisks(ctx, epoch); err != nil && !errors.Is(err, replica.ErrTaken) {
		return err
	}
	s.Close()
	if !whole {
		s.tellUnflushed()
	}
	return s.guest.WritePlace(func(p *records.Place) {
		p.From, p.Left, p.Retained = &records.Moment{Epoch: p.Prepared}, nil, nil
		p.Replica, p.Epoch, p.Prepared, p.Resuming, p.Arriving = true, epoch, 0, "", nil
		for _, change := range also {
			change(p)
		}
	})
}

// warnIfUnflushed logs a warning if this host has rebooted since the replica was last written. The
// replica is flushed once a second, so a power loss may have dropped the last writes.
func (s *StandbySide) tellUnflushed() {
	if place := s.guest.Now().Place; place.BootID == "" || place.BootID == vm.BootID() {
		return
	}
	s.noted("disks-unflushed", fmt.Sprintf(
		"%s continues from the disks of its replica, and this host restarted after they were written. If the host lost power then, up to one second of the last writes is missing", s.guest.Name()))
}
