package dr

import (
	"context"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"vmctl/node/records"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/disk"
)

// hasTraces reports whether the files on this node suggest that a guest was replicated. Release 0.4.0 wrote no claim beside the
// disks, and a power cut can precede the first. What cannot be read may be a trace.
func (s *Service) hasTraces(ctx context.Context, id string) bool {
	if !disk.IsMissing(filepath.Join(guestDir(s.StateDir, id), claimFileName)) {
		return true
	}

	label, err := records.ReadGuestMetadataFile(guestDir(s.StateDir, id)) // the registration reports an error
	if err == nil && !label.MarksReplication && s.Guests.Get(id) == nil {
		return true // all other traces can be lost with the database, and no other node remembers the guest
	}

	from := label.InstantRestore
	if from != nil && strings.HasPrefix(from.Target, storeName("")) && !label.Spec.IsRecoveryTestGuest() {
		return true
	}

	hasPoints := func(dir string) bool { return hasReceivedPoints(ctx, dir, id) }
	return s.hasLocalTraces(ctx, id) || slices.ContainsFunc(s.likelyPoolDirs(ctx, label), hasPoints)
}

// keptSnapshotName matches the snapshots in which a site keeps what another tenure has replaced.
var keptSnapshotName = regexp.MustCompile(`^((diverged|replaced)-[0-9-]+|superseded-[a-z0-9]+)$`)

func (s *Service) hasLocalTraces(ctx context.Context, id string) bool {
	if !s.Snapshots.Local.Exists() {
		return false
	}
	store, err := s.Snapshots.Local.Open(ctx)
	if err != nil {
		return true
	}

	list, err := store.List(ctx)
	return err != nil || slices.ContainsFunc(list, func(snap snapshot.Snapshot) bool {
		return snap.VM == id && (snap.RecoveryPoint || snapshots.WasReplicated(snap.Record) || keptSnapshotName.MatchString(snap.Name))
	})
}

// likelyPoolDirs includes the directories of a guest's disks, because the list of pools is lost with the database.
func (s *Service) likelyPoolDirs(ctx context.Context, label records.GuestMetadataFile) []string {
	dirs := []string{s.StateDir}
	for _, pool := range s.Pools.Statuses() {
		dir, err := s.Pools.Dir(ctx, pool.Name)
		if err == nil && filepath.IsAbs(dir) {
			dirs = append(dirs, dir)
		}
	}
	for _, d := range label.Relocated {
		dirs = append(dirs, filepath.Dir(d.Path))
	}

	slices.Sort(dirs)
	return slices.Compact(dirs)
}

// hasReceivedPoints searches the repositories in a pool, whose sources may not have been accepted again.
func hasReceivedPoints(ctx context.Context, poolDir, id string) bool {
	parent := filepath.Join(poolDir, "dr")
	sources, _ := os.ReadDir(parent) // most pools have none
	for _, source := range sources {
		dir := filepath.Join(parent, source.Name())
		if !source.IsDir() || disk.IsMissing(filepath.Join(dir, "snapshots")) {
			continue
		}
		repo, err := repository.Open(ctx, &repository.DirectoryBackend{Path: dir}, repository.Options{})
		if err != nil {
			return true
		}

		points, err := repo.Snapshots(ctx)
		if err != nil || slices.ContainsFunc(points, func(p repository.Snapshot) bool { return p.Guest == id }) {
			return true
		}
	}
	return false
}
