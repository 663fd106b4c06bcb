package snapshot

import (
	"context"

	"vmctl/snapshot/repository"
)

// OpenDisk opens a disk of a snapshot for reading.
func (s *Store) OpenDisk(ctx context.Context, snapshotKey, diskName string) (*repository.SnapshotStreamReader, error) {
	return s.repository.OpenStream(ctx, snapshotKey, diskPart+diskName)
}
