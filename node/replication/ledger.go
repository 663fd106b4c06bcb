package replication

import (
	"context"
	"errors"
	"slices"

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

// storePromotion durably records in the ledger that the local disks are no longer a replica. Only
// an unprotected guest that was migrated here needs this call, because replication saves the ledger
// of a protected guest.
func storePromotion(g *state.Guest) {
	if err := g.Ledger().PersistReplicaPromotion(); err != nil {
		g.Log.Error("cannot store the disk ledger", "error", err)
	}
}

func markLedgerResynced(g *state.Guest) {
	err := g.Ledger().MarkResynced()
	if err != nil {
		g.Log.Error("cannot store the disk ledger", "error", err)
	}
}

func markLedgerVerified(g *state.Guest) {
	if err := g.Ledger().MarkReplicaVerified(); err != nil {
		g.Log.Error("cannot store the disk ledger", "error", err)
	}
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
