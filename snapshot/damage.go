package snapshot

import (
	"context"

	"vmctl/snapshot/repository"
)

// Repository returns the repository that holds the store's snapshots, for its checks and repairs.
func (s *Store) Repository() *repository.Repository { return s.repository }

// Opened returns the store if it has been opened, and otherwise nil.
func (l *LocalStore) Opened() *Store {
	l.mu.Lock()
	defer l.mu.Unlock()

	return l.store
}

// FindSpare is the repository.SpareFunc of all repositories that this host opens.
func (l *LocalStore) FindSpare(ctx context.Context, ref repository.BlockRef) ([]byte, error) {
	if l.findSpare == nil {
		return nil, repository.ErrNotFound
	}
	return l.findSpare(ctx, ref)
}
