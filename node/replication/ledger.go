package replication

import (
	"context"
	"errors"

	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/snapshot/checkpoint"
	"vmctl/snapshot/ledger"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

func (s *Side) tracking(m *state.Machine) *vm.Tracking {
	return m.Tracking(run.IntentSocket(s.guest.Layout), run.ExportSocket(s.guest.Layout))
}

// RecordExit records in the disk ledger whether the QEMU that Replicate served exited cleanly.
func (s *Side) Ended(exit vm.Exit) {
	clean := exit.Flushed() || s.quiesced && !exit.DiskError
	s.quiesced = false
	s.endRun(clean)
}

// RecordUnobservedExit records in the disk ledger that no QEMU is running. A QEMU may have exited
// while no agent was running, so an open run counts as unclean.
func (s *Side) EndedUnseen() {
	s.endRun(false)
	if s.guest.Now().Taking != nil {
		return
	}
	if err := s.guest.Ledger().Promoted(); err != nil { // covers a promoted replica that failed to start
		s.guest.Log.Error("cannot store the disk ledger", "error", err)
	}
}

// storePromotion saves the ledger of a guest that was migrated here without protection. For a
// protected guest, replication saves it.
func (s *Side) storePromotion() {
	if err := s.guest.Ledger().SavePromotion(); err != nil {
		s.guest.Log.Error("cannot store the disk ledger", "error", err)
	}
}

func (s *Side) endRun(clean bool) {
	if err := s.guest.Ledger().EndRun(clean); err != nil {
		s.guest.Log.Error("cannot store the disk ledger", "error", err)
	}
}

func (s *Side) noteVerified() {
	if err := s.guest.Ledger().Verified(); err != nil {
		s.guest.Log.Error("cannot store the disk ledger", "error", err)
	}
}

// An unprotected guest has no mirrors, so only QEMU's dirty bitmaps record its changed blocks. If
// the guest has snapshots, QEMU must outlive the guest's shutdown until the agent has read the
// bitmaps.

// delayExit tells QEMU whether to wait after the guest has shut down.
func (s *Side) delayExit(ctx context.Context, m *state.Machine) {
	wait := s.level() == vm.ProtectNone && len(s.guest.Ledger().Snapshots()) > 0
	if wait == s.delays.Load() && !m.Adopted {
		return
	}
	s.delays.Store(wait)
	if err := m.WaitAfterShutdown(ctx, wait); err != nil && ctx.Err() == nil {
		s.guest.Log.Info("cannot set what QEMU does after a shutdown", "error", err)
	}
}

// finishShutdown waits until the guest has shut down and QEMU has stayed alive. It then merges the
// dirty bitmaps into the ledger and quits QEMU.
func (s *Side) finishShutdown(ctx context.Context, m *state.Machine) {
	happens, cancel := m.Events()
	defer cancel()
	for waits := s.hasShutDown(ctx, m); !waits; {
		select {
		case event, open := <-happens:
			if !open {
				return
			}
			waits = event.Kind == vm.EventShutdown && s.hasShutDown(ctx, m)
		case <-ctx.Done():
			return
		}
	}
	s.Instants.once.Lock()
	defer s.Instants.once.Unlock()
	if s.guest.Now().Protector == nil {
		err := checkpoint.AbsorbBitmaps(ctx, s.tracking(m), s.guest.Ledger())
		if s.guest.Ledger().Exact(err == nil); err != nil {
			s.guest.Log.Warn("the next snapshot reads the disks completely", "error", err)
		}
	}
	if err := m.Quit(ctx); err != nil && ctx.Err() == nil {
		s.guest.Log.Error("cannot end the QEMU of a guest that has shut down", "error", err)
	}
}

func (s *Side) hasShutDown(ctx context.Context, m *state.Machine) bool {
	now, err := m.Doing(ctx)
	return err == nil && now == string(vm.StateShutdown)
}

// trackChanges makes the ledger record the blocks that change after snapshot id, which is about to
// be taken. If the guest is running, the caller must hold pauseMu.
func (s *Instants) track(ctx context.Context, m *state.Machine, id string) {
	book := s.guest.Ledger()
	if m != nil && s.guest.Now().Protector == nil && s.side.level() == vm.ProtectNone {
		if err := checkpoint.AbsorbBitmaps(ctx, s.side.tracking(m), book); err != nil {
			s.guest.Log.Info("the changed blocks since this snapshot are not stored", "error", err)
			return
		}
	}
	var disks []string
	for _, d := range s.guest.Spec().Disks {
		disks = append(disks, d.Name)
	}
	book.Track(id, disks)
}

var errUntracked = errors.New("the changed blocks since that snapshot are unknown")

// changedExtentsFromLedger returns the extents of a disk that may have changed since the snapshot
// earlier.
func (i *Instant) tracked(ctx context.Context, number int, earlier string) (repository.Extents, error) {
	name := i.of.guest.Spec().Disks[number].Name
	var recent ledger.Maps
	if i.machine != nil { // read the bitmaps first, because they are drained into the ledger
		t := i.of.side.tracking(i.machine)
		t.Disks = t.Disks[number : number+1]
		var err error
		if recent, err = checkpoint.ReadBitmaps(ctx, t, "snapshot"); err != nil || len(recent) == 0 {
			return nil, errors.Join(errUntracked, err)
		}
	}
	changed, known := i.of.guest.Ledger().Changed(earlier, name)
	if !known {
		return nil, errUntracked
	}
	changed.Union(recent[name])
	extents := repository.Extents{}
	for span := range changed.Spans(int64(vm.PiB)) {
		extents = append(extents, repository.Extent(span))
	}
	return extents, nil
}
