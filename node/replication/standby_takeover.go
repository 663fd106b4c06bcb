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

// Way is how a guest that was taken over is to go on.
type Way int

// Values of Way.
const (
	Stay   Way = iota // it is not to run
	Boot              // from the disks
	Resume            // from the last checkpoint
)

// handedWithin is how lately the owner was heard when he gave the guest away. No lease
// ends so soon after his last word.
const handedWithin = 800 * time.Millisecond

// TakeUp makes this node's replica the guest's own, after the core has made this node
// the owner. The machine is nil if the guest was not resumed: it is not to run, or to
// be booted.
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
		return nil, failure // which says nothing against the checkpoint: it is kept
	}
	if m == nil {
		s.EndWaiting("cannot resume the guest")
		if err := s.takeDisks(ctx, taking.Epoch); err != nil {
			return nil, err
		}
	}
	if way == Stay { // before the migration returns and its user may edit the disks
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

// fromReplica resumes the guest from its last checkpoint, or if QEMU does not
// load that from the one before. It says how in words.
func (s *StandbySide) fromReplica(ctx context.Context, taking ha.TakeOver) (*state.Machine, string, error) {
	if s.waiting == nil { // one that waits has all that it needs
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
		// The level is ft before there is a gate, and another before the gate goes.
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

// memoryFull says that there is no room for what a checkpoint's guest has not touched
// yet of its memory. A QEMU that loads its state, and writes to such a page, dies then:
// the one before would fare no better.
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

// Resumed lets go of a replica that has become the guest. An agent that dies
// before this is stored finds the guest as halfway still; see Halfway.
func (s *StandbySide) Resumed() {
	s.Close()
	if err := s.guest.WritePlace(func(p *records.Place) { p.Prepared, p.Resuming = 0, "" }); err != nil {
		s.guest.Log.Warn("cannot store that the guest was resumed; the next agent will find out", "error", err)
	}
}

// fromCheckpoint resumes the guest in the standby that waits, or if that fails
// in a QEMU started for it.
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
	// Unless the guest may have run already, the checkpoint is still whole.
	if last, err = held.TakeOver(ctx, epoch); err != nil {
		return nil, "", errors.Join(unspared, err)
	}
	if m, err = s.byNewMachine(ctx, epoch, last, held); err != nil {
		return nil, "", err
	}
	return m, from + "by a QEMU started for it: " + events.OneLine(unspared.Error()), nil
}

// fromBefore resumes the guest from the checkpoint before the one that failed.
// The disks are rolled back only once that has been loaded: those that are booted
// if it is not are the newest.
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

// takeDisks makes the replica's disks this guest's own, as the last write left
// them. also changes what is stored of it.
func (s *StandbySide) takeDisks(ctx context.Context, epoch uint64, also ...func(*records.Place)) error {
	if place := s.guest.Now().Place; place.Prepared == 0 && place.Epoch == epoch {
		return nil // an earlier agent did, and ended before the lease core had stored it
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

// tellUnflushed says that the disks taken may lack something: they were written to
// by an owner, and this host was started anew before they became the guest's. What
// the owner wrote is flushed here once a second, and a loss of power takes the rest.
func (s *StandbySide) tellUnflushed() {
	if place := s.guest.Now().Place; place.BootID == "" || place.BootID == vm.BootID() {
		return
	}
	s.noted("disks-unflushed", fmt.Sprintf(
		"%s continues from the disks of its replica, and this host restarted after they were written. If the host lost power then, up to one second of the last writes is missing", s.guest.Name()))
}
