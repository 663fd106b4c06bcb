package replication

import (
	"context"
	"sync/atomic"

	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// An unprotected guest has no mirrors, so only QEMU's dirty bitmaps record its changed blocks. If
// the guest has snapshots, QEMU must outlive the guest's shutdown until the agent has read the
// bitmaps.

// shutdownDelayer keeps QEMU alive after the guest's shutdown, until nothing more is needed from it.
type shutdownDelayer struct {
	guest   *state.Guest
	pauseMu *task.Mutex

	tpm interface {
		saveTPM(ctx context.Context, m *state.Machine) error
		reportUnsavedTPM(err error)
	}

	exitDelayed atomic.Bool // QEMU stays alive after the guest's shutdown
}

// reset forgets what an earlier QEMU was told.
func (s *shutdownDelayer) reset() { s.exitDelayed.Store(false) }

// delayExit tells QEMU whether to stay alive after the guest has shut down. QEMU must do so for an
// unprotected guest with snapshots, so that the agent can save the dirty bitmaps for the next
// incremental snapshot. With restart, it must do so for a guest with a TPM, whose last change then
// reaches the replica through the disk mirror.
func (s *shutdownDelayer) delayExit(ctx context.Context, m *state.Machine) {
	level := mirroredLevel(s.guest)
	wait := (level == specs.ProtectNone && len(s.guest.Ledger().TrackedSnapshotIDs()) > 0) || (level == specs.ProtectRestart && s.guest.Spec().HasTPM())
	if wait == s.exitDelayed.Load() && !m.StartedByPreviousAgent {
		return
	}
	s.exitDelayed.Store(wait)
	if err := m.SetPauseOnShutdown(ctx, wait); err != nil && ctx.Err() == nil {
		s.guest.Log.Info("cannot set QEMU's shutdown action", "error", err)
	}
}

// finishShutdown waits for a guest shutdown after which QEMU stays alive (see delayExit). It then
// saves the TPM's state, merges QEMU's dirty bitmaps into the ledger and quits QEMU.
func (s *shutdownDelayer) finishShutdown(ctx context.Context, m *state.Machine) {
	qemuEvents, cancel := m.Events()
	defer cancel()
	for shutDown := s.hasShutDown(ctx, m); !shutDown; {
		select {
		case event, open := <-qemuEvents:
			if !open {
				return
			}
			shutDown = event.Kind == vm.EventShutdown && s.hasShutDown(ctx, m)
		case <-ctx.Done():
			return
		}
	}
	if err := s.tpm.saveTPM(ctx, m); err != nil && ctx.Err() == nil {
		s.tpm.reportUnsavedTPM(err)
	}
	s.quit(ctx, m)
}

// QuitPaused asks the QEMU of a guest that will never continue to exit. Unlike a kill, that leaves the ledger exact.
func (s *Primary) QuitPaused(ctx context.Context, m *state.Machine) { s.shutdown.quit(ctx, m) }

// quit ends a QEMU that writes no more.
func (s *shutdownDelayer) quit(ctx context.Context, m *state.Machine) {
	s.pauseMu.Lock()
	defer s.pauseMu.Unlock()
	if s.guest.State().Protector() == nil {
		err := checkpoint.MoveDirtyBitmapsToLedger(ctx, diskTracking(s.guest, m), s.guest.Ledger())
		if s.guest.Ledger().SetAllWritesRecorded(err == nil); err != nil {
			s.guest.Log.Warn("the next snapshot reads the disks completely", "error", err)
		}
	}
	if err := m.Quit(ctx); err != nil && ctx.Err() == nil {
		s.guest.Log.Error("cannot quit the QEMU of a guest that has stopped", "error", err)
	}
}

func (s *shutdownDelayer) hasShutDown(ctx context.Context, m *state.Machine) bool {
	runState, err := m.QueryStatus(ctx)
	return err == nil && runState == string(vm.StateShutdown)
}
