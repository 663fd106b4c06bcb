package replication

import (
	"context"
	"errors"
	"os"
	"slices"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/ledger"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/store/sparse"
	"vmctl/vm"
	"vmctl/vm/specs"
)

func diskTracking(g *state.Guest, m *state.Machine) *vm.DiskWriteTracker {
	return m.DiskWriteTracker(run.ActivityLogSocket(g.Layout), run.NBDExportSocket(g.Layout))
}

// RecordQEMUExit records in the disk ledger whether the guest's QEMU exited cleanly. Call it after
// Replicate has returned.
func (s *Primary) RecordQEMUExit(exit vm.Exit) {
	clean := exit.DisksFlushed() || s.quiesced && !exit.DiskError
	s.quiesced, s.pageCacheTrusted = false, !exit.DiskError
	s.endRun(clean)
	if exit.DisksFlushed() && s.guest.Spec().HasSharedDisks() {
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.WriterBoot = "" }); err != nil {
			s.guest.Log.Warn("cannot store that no write is in flight", "error", err)
		}
	}
}

// RecordUnobservedQEMUExit records in the disk ledger that no QEMU is running. If the ledger still
// shows a running QEMU, that QEMU exited while no agent was watching, and its exit counts as
// unclean. The scratch files of its capture are deleted.
func (s *Primary) RecordUnobservedQEMUExit() {
	s.endRun(false)
	if err := os.RemoveAll(s.Capturer.viewsDir()); err != nil {
		s.guest.Log.Warn("cannot clean up an interrupted snapshot", "error", err)
	}
	if s.guest.State().PendingFailover() != nil {
		return
	}
	s.dropUntrustedPageCache()
	if err := s.guest.Ledger().FingerprintPromotedImages(); err != nil { // needed if a replica was promoted here but its guest never started
		s.guest.Log.Error("cannot store the disk ledger", "error", err)
	}
}

// storePromotion durably records in the ledger that the local disks are no longer a replica. Only
// an unprotected guest that was migrated here needs this call, because replication saves the ledger
// of a protected guest.
func storePromotion(g *state.Guest) {
	if err := g.Ledger().PersistReplicaPromotion(); err != nil {
		g.Log.Error("cannot store the disk ledger", "error", err)
	}
}

func (s *Primary) endRun(clean bool) {
	if err := s.guest.Ledger().RecordQEMUExit(clean); err != nil {
		s.guest.Log.Error("cannot store the disk ledger", "error", err)
	}
}

func markLedgerVerified(g *state.Guest) {
	if err := g.Ledger().MarkReplicaVerified(); err != nil {
		g.Log.Error("cannot store the disk ledger", "error", err)
	}
}

// An unprotected guest has no mirrors, so only QEMU's dirty bitmaps record its changed blocks. If
// the guest has snapshots, QEMU must outlive the guest's shutdown until the agent has read the
// bitmaps.

// delayExit tells QEMU whether to stay alive after the guest has shut down. QEMU must do so for an
// unprotected guest with snapshots, so that the agent can save the dirty bitmaps for the next
// incremental snapshot. With restart, it must do so for a guest with a TPM, whose last change then
// reaches the replica through the disk mirror.
func (s *Primary) delayExit(ctx context.Context, m *state.Machine) {
	wait := mirroredLevel(s.guest) == specs.ProtectNone && len(s.guest.Ledger().TrackedSnapshotIDs()) > 0 || mirroredLevel(s.guest) == specs.ProtectRestart && s.guest.Spec().HasTPM()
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
func (s *Primary) finishShutdown(ctx context.Context, m *state.Machine) {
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
	if err := s.saveTPM(ctx, m); err != nil && ctx.Err() == nil {
		s.reportUnsavedTPM(err)
	}
	s.Capturer.pauseMu.Lock()
	defer s.Capturer.pauseMu.Unlock()
	if s.guest.State().Protector() == nil {
		err := checkpoint.MoveDirtyBitmapsToLedger(ctx, diskTracking(s.guest, m), s.guest.Ledger())
		if s.guest.Ledger().SetAllWritesRecorded(err == nil); err != nil {
			s.guest.Log.Warn("the next snapshot reads the disks completely", "error", err)
		}
	}
	if err := m.Quit(ctx); err != nil && ctx.Err() == nil {
		s.guest.Log.Error("cannot quit the QEMU of a guest that has shut down", "error", err)
	}
}

func (s *Primary) hasShutDown(ctx context.Context, m *state.Machine) bool {
	runState, err := m.QueryStatus(ctx)
	return err == nil && runState == string(vm.StateShutdown)
}

// trackChanges makes the ledger record the blocks that change after a snapshot that is about to
// be taken. If the guest is running, the caller must hold pauseMu.
func (s *SnapshotCapturer) trackChanges(ctx context.Context, m *state.Machine, opts CaptureOptions) {
	diskLedger := s.guest.Ledger()
	if m != nil && s.guest.State().Protector() == nil && mirroredLevel(s.guest) == specs.ProtectNone {
		if err := checkpoint.MoveDirtyBitmapsToLedger(ctx, diskTracking(s.guest, m), diskLedger); err != nil {
			s.guest.Log.Info("the changed blocks since this snapshot are not stored", "error", err)
			return
		}
	}
	var disks []string
	for _, d := range s.guest.Spec().LocalDisks() {
		disks = append(disks, d.Name)
	}
	if opts.IsRecoveryPoint {
		diskLedger.TrackChangesSinceRecoveryPoint(opts.ID, disks)
	} else {
		diskLedger.TrackChangesSinceSnapshot(opts.ID, disks)
	}
}

var errUntracked = errors.New("the changed blocks since that snapshot are unknown")

// changedExtentsFromLedger returns the extents of a disk that may have changed since an earlier
// snapshot. The parameter earlier is that snapshot's ID.
func (i *SnapshotCapture) changedExtentsFromLedger(ctx context.Context, diskIndex int, earlier string) (sparse.Ranges, error) {
	name := i.capturer.guest.Spec().Disks[diskIndex].Name
	if i.capturer.guest.Spec().Disks[diskIndex].IsShared() { // other hosts write to it too
		return nil, errUntracked
	}
	var recent ledger.ChunksByDisk
	if i.machine != nil { // read QEMU's dirty bitmaps first: bits can move from them into the ledger at any time
		t := diskTracking(i.capturer.guest, i.machine)
		t.Disks = slices.DeleteFunc(t.Disks, func(d vm.BlockDevice) bool { return d.Name != name })
		var err error
		if recent, err = checkpoint.ReadDirtyBitmaps(ctx, t, "snapshot"); err != nil || len(recent) == 0 {
			return nil, errors.Join(errUntracked, err)
		}
	}
	changed, known := i.capturer.guest.Ledger().ChangedSinceSnapshot(earlier, name)
	if !known {
		return nil, errUntracked
	}
	changed.Union(recent[name])
	extents := sparse.Ranges{}
	for span := range changed.ByteRanges(int64(specs.PiB)) {
		extents = append(extents, span)
	}
	return extents, nil
}
