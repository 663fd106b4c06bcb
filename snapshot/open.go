package snapshot

import (
	"context"

	"vmctl/snapshot/repository"
)

// OpenDisk opens a disk of a snapshot for reading.
func (s *Store) OpenDisk(ctx context.Context, key, disk string) (*repository.Stream, error) {
	return s.repository.OpenStream(ctx, key, diskPart+disk)
}
