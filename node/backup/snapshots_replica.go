package backup

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/replication"
	"vmctl/node/replication/checkpoint"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/memory"
)

// SnapshotReplica takes a snapshot of the peer's guest from the local replica, without disturbing
// the guest. The replica's checkpoint must not be older than notBefore, by the owner's clock.
func (s *SnapshotManager) SnapshotReplica(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, notBefore time.Time, progress func(bytesRead int64)) (snapshot.Snapshot, error) {
	store, err := s.LocalStore.Open(ctx)
	if err != nil {
		return snapshot.Snapshot{}, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchSpace(ctx, s.StateDir, cancel)()
	request := replication.CheckpointViewOptions{NotOlderThan: notBefore}
	request.Memory, request.IsUsableBaseSnapshot = !options.NoMemory, func(id string) bool { return store.HasSnapshotWithMemory(ctx, g.ID, id) }
	snap, err := s.storeReplicaView(ctx, g, options, store, request, progress)
	if errors.Is(err, memory.ErrPageNotCaptured) {
		request.IsUsableBaseSnapshot = func(string) bool { return false }
		snap, err = s.storeReplicaView(ctx, g, options, store, request, progress)
	}
	if err != nil {
		return snap, causeOr(ctx, fmt.Errorf("snapshot the replica of %s: %w", g.Name(), err))
	}
	return snap, nil
}

func (s *SnapshotManager) storeReplicaView(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, store *snapshot.Store, request replication.CheckpointViewOptions, progress func(read int64)) (snap snapshot.Snapshot, err error) {
	request.ID = rand.Text()
	replicaView, spec, err := g.Secondary.OpenCheckpointView(ctx, request)
	if err != nil {
		return snap, err
	}
	defer func() { err = errors.Join(err, replicaView.Close()) }()
	t := snapshot.PutRequest{
		Record: snapshot.Record{
			ID: request.ID, VM: g.ID, Name: options.Name, Node: s.Node, Description: options.Description, Before: g.State().Record().Snapshots,
			Spec: spec, QEMU: s.QEMUVersion, RunState: replicaView.RunState, Time: time.Unix(0, replicaView.Time), Memory: request.Memory, Replica: true, Backup: options.Backup,
		},
		BootFiles: bootFiles(g.Layout, spec), CheckConsistent: func() error { return nil }, // no extra check is needed: replicaView itself fails if it becomes invalid
		StaticDisk: func(disk int) snapshot.SparseReader { return replicaView.Disks[disk] },
		DiskChangesSince: func(_ context.Context, disk int, id string) (repository.Extents, error) {
			return changedExtents(&replicaView, disk, id)
		},
	}
	for i, d := range spec.Disks {
		t.Disks = append(t.Disks, snapshot.Disk{Name: d.Name, Size: replicaView.Disks[i].Size()})
	}
	t.CandidateBaseIDs = replicaView.IncrementalBaseCandidates()
	if request.Memory {
		t.Memory, t.DeviceState, t.MemoryBaseSnapshotID = replicaView.Memory, replicaView.DeviceState, replicaView.BaseSnapshotID
	}
	if snap, err = store.Put(ctx, t, progress); err != nil {
		return snap, err
	}
	if err := replicaView.MarkStoredAsSnapshot(ctx); err != nil {
		s.Log.Info("the next backup will read the entire replica", "vm", g.Name(), "reason", err)
	}
	return snap, nil
}

// errChangesUnknown means that the changes since a snapshot were not tracked.
var errChangesUnknown = errors.New("the changed blocks are unknown")

func changedExtents(replicaView *checkpoint.ReplicaPointInTimeView, disk int, id string) (repository.Extents, error) {
	spans, known := replicaView.ChangedSince(disk, id)
	if !known {
		return nil, errChangesUnknown
	}
	extents := repository.Extents{}
	for _, span := range spans {
		extents = append(extents, repository.Extent{Start: span.Start, End: span.End})
	}
	return extents, nil
}
