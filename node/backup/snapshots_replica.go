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
	"vmctl/snapshot"
	"vmctl/snapshot/checkpoint"
	"vmctl/snapshot/memory"
	"vmctl/snapshot/repository"
)

// SnapshotReplica takes a snapshot of the peer's guest from the local replica, without disturbing
// the guest. The checkpoint used must not be older than after, by the owner's clock.
func (s *Snapshots) KeepReplica(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, after time.Time, tell func(read int64)) (snapshot.Snapshot, error) {
	shelf, err := s.Local.Shelf(ctx)
	if err != nil {
		return snapshot.Snapshot{}, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer watchSpace(ctx, s.Commands.StateDir, cancel)()
	l := replication.Looking{After: after}
	l.Memory, l.Usable = !options.NoMemory, func(id string) bool { return shelf.Remembers(ctx, g.ID, id) }
	made, err := s.keepSeen(ctx, g, options, shelf, l, tell)
	if errors.Is(err, memory.ErrPart) {
		l.Usable = func(string) bool { return false }
		made, err = s.keepSeen(ctx, g, options, shelf, l, tell)
	}
	if err != nil {
		return made, because(ctx, fmt.Errorf("keep the replica of %s: %w", g.Name(), err))
	}
	return made, nil
}

func (s *Snapshots) keepSeen(ctx context.Context, g *guest.Guest, options api.SnapshotOptions, shelf *snapshot.Shelf, l replication.Looking, tell func(read int64)) (made snapshot.Snapshot, err error) {
	l.ID = rand.Text()
	seen, spec, err := g.Standby.Look(ctx, l)
	if err != nil {
		return made, err
	}
	defer func() { err = errors.Join(err, seen.Close()) }()
	t := snapshot.Taking{
		Record: snapshot.Record{
			ID: l.ID, VM: g.ID, Name: options.Name, Node: s.Commands.Node, Description: options.Description, Before: g.Now().Record.Snapshots,
			Spec: spec, QEMU: s.QEMU, RunState: seen.RunState, Time: time.Unix(0, seen.Time), Memory: l.Memory, Replica: true, Backup: options.Backup,
		},
		Boot: bootFiles(g.Layout, spec), Same: func() error { return nil }, // the replica's view reports its own invalidation
		Plain: func(disk int) snapshot.Plain { return seen.Disks[disk] },
		Changed: func(_ context.Context, disk int, id string) (repository.Extents, error) {
			return changed(&seen, disk, id)
		},
	}
	for i, d := range spec.Disks {
		t.Disks = append(t.Disks, snapshot.Disk{Name: d.Name, Size: seen.Disks[i].Size()})
	}
	t.Earlier = seen.Earlier()
	if l.Memory {
		t.Memory, t.Devices, t.Since = seen.Memory, seen.Blob, seen.Since
	}
	if made, err = shelf.Put(ctx, t, tell); err != nil {
		return made, err
	}
	if err := seen.Kept(ctx); err != nil {
		s.Commands.Log.Info("the next backup reads the replica whole", "vm", g.Name(), "reason", err)
	}
	return made, nil
}

// errChangesUnknown means that the changes since a snapshot were not tracked.
var errUnknown = errors.New("it is not known what has changed")

func changed(seen *checkpoint.Seen, disk int, id string) (repository.Extents, error) {
	spans, known := seen.Changed(disk, id)
	if !known {
		return nil, errUnknown
	}
	extents := repository.Extents{}
	for _, span := range spans {
		extents = append(extents, repository.Extent{Start: span.Start, End: span.End})
	}
	return extents, nil
}
