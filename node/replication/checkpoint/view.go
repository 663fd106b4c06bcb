package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"vmctl/node/replication/ledger"
	"vmctl/node/replication/replica"
	"vmctl/node/replication/undo"
	"vmctl/store/sparse"
)

// ReplicaPointInTimeView is a read-only view of a replica at one committed checkpoint. It lets a
// snapshot be stored while newer checkpoints arrive. The caller must call Close.
type ReplicaPointInTimeView struct {
	replica.CheckpointCopy
	Disks []*undo.PointInTimeView // in the order of ReplicaConfig.Disks

	source *Replica
	id     string
}

// PointInTimeViewOptions selects what OpenPointInTimeView provides.
type PointInTimeViewOptions struct {
	ID                   string               // name of the snapshot, which MarkStoredAsSnapshot records
	Memory               bool                 // include guest memory
	IsUsableBaseSnapshot func(id string) bool // reports whether an earlier snapshot can be the base of incremental memory
}

// OpenPointInTimeView returns a read-only view of the guest at the last committed checkpoint, for
// storing as a snapshot. The view stays valid until the replica is promoted.
func (r *Replica) OpenPointInTimeView(ctx context.Context, opts PointInTimeViewOptions) (result ReplicaPointInTimeView, err error) {
	result.source, result.id = r, opts.ID
	disks := func(sequence uint64) error {
		for _, d := range r.config.Disks {
			view, err := r.disks[d.Name].OpenPointInTimeView(sequence, opts.ID)
			if err != nil {
				return fmt.Errorf("disk %s: %w", d.Name, err)
			}
			result.Disks = append(result.Disks, view)
		}
		return nil
	}
	if opts.Memory {
		result.CheckpointCopy, err = r.replica.OpenCheckpointCopy(ctx, opts.ID, opts.IsUsableBaseSnapshot, disks)
	} else {
		result.CheckpointCopy, err = r.replica.OpenDiskOnlyCheckpointCopy(ctx, disks)
	}
	if err != nil {
		return ReplicaPointInTimeView{}, errors.Join(err, result.Close())
	}
	return result, nil
}

// IncrementalBaseCandidates returns the IDs of the earlier snapshots on which an incremental
// snapshot may build, best first. The caller must still check with ChangedSince that the changes
// since a candidate are known.
func (s *ReplicaPointInTimeView) IncrementalBaseCandidates() (names []string) {
	if last, known := s.LastStoredSnapshot(); known {
		names = append(names, last)
	}
	if changes := s.source.config.Ledger; changes != nil {
		names = append(names, changes.TrackedSnapshotIDs()...)
	}
	return names
}

// LastStoredSnapshot returns the name of the most recently stored snapshot, provided that the
// writes since that snapshot are known for all disks.
func (s *ReplicaPointInTimeView) LastStoredSnapshot() (name string, known bool) {
	for _, disk := range s.source.disks {
		last := disk.LastSavedSnapshotName()
		if last == "" || name != "" && last != name {
			return "", false
		}
		name = last
	}
	return name, name != ""
}

// ChangedSince returns the ranges in which a disk may differ from the named snapshot, and reports
// whether those ranges are known.
func (s *ReplicaPointInTimeView) ChangedSince(diskIndex int, snapshotID string) (changedSpans sparse.Ranges, ok bool) {
	image, changes := s.source.config.Disks[diskIndex], s.source.config.Ledger
	spans, known := s.source.disks[image.Name].ChangedSinceSavedSnapshot(snapshotID)
	if known || changes == nil {
		return spans, known
	}
	// The ledger compares the snapshot with the current image, but the view is older. Add the
	// ranges written since the view was opened.
	changed, known := changes.ChangedSinceSnapshot(snapshotID, image.Name)
	later, alsoKnown := s.source.disks[image.Name].ChangedSincePointInTimeView(s.id)
	for _, span := range later {
		changed.Add(span.Start, span.Len())
	}
	for span := range changed.ByteRanges(image.Size) {
		spans = append(spans, span)
	}
	return spans, known && alsoKnown
}

// CheckImages fails if another program has changed the replica, perhaps while the view was read.
func (s *ReplicaPointInTimeView) CheckImages() error { return s.source.CheckImages() }

// MarkStoredAsSnapshot records that the view has been stored as a snapshot, so that the next view
// can report what has changed since.
func (s *ReplicaPointInTimeView) MarkStoredAsSnapshot(ctx context.Context) error {
	err := s.track()
	for _, disk := range s.source.disks {
		disk.MarkViewSavedAsSnapshot(s.id)
	}
	if s.Memory == nil {
		return err
	}
	return errors.Join(err, s.source.replica.MarkStoredAsSnapshot(ctx, s.id))
}

// track makes the ledger record the disk blocks that change after this view's checkpoint, so that
// the next snapshot can be incremental even after a restart.
func (s *ReplicaPointInTimeView) track() error {
	changes := s.source.config.Ledger
	if changes == nil {
		return nil
	}
	changes.TrackChangesSinceSnapshot(s.id, slices.Collect(maps.Keys(s.source.disks)))
	defer changes.UntrackChangesSinceSnapshot(s.id)
	earlier := ledger.ChunksByDisk{}
	for name, disk := range s.source.disks {
		spans, known := disk.ChangedSincePointInTimeView(s.id)
		if !known {
			return nil
		}
		for _, span := range spans {
			earlier.Add(name, span.Start, span.Len())
		}
	}
	return changes.CommitSnapshot(s.id, earlier)
}

// Close releases the view's disks and memory.
func (s *ReplicaPointInTimeView) Close() (err error) {
	for _, view := range s.Disks {
		err = errors.Join(err, view.Close())
	}
	s.Disks = nil
	if s.Memory != nil {
		err = errors.Join(err, s.Memory.Close())
		s.Memory = nil
	}
	return err
}
