package snapshot

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"

	"vmctl/snapshot/repository"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// LocalStore is this host's snapshot store, in a directory of the agent. The store is opened on
// first use.
type LocalStore struct {
	dir   string
	mu    sync.Mutex
	store *Store

	findSpare repository.SpareFunc // may be nil
}

// NewLocalStore returns the store in dir. The directory need not exist yet.
func NewLocalStore(dir string) *LocalStore { return &LocalStore{dir: dir} }

// NewLocalStoreWithSpares is like NewLocalStore, for a host that can find intact copies of damaged blocks.
func NewLocalStoreWithSpares(dir string, find repository.SpareFunc) *LocalStore {
	return &LocalStore{dir: dir, findSpare: find}
}

// Exists reports whether the store's directory exists. If it does not, there are no local
// snapshots.
func (l *LocalStore) Exists() bool {
	_, err := os.Stat(l.dir)
	return err == nil
}

// reservedSpaceAt returns how many bytes snapshots must leave free on the file system that holds
// dir, or 0 if the size of the file system is unknown.
func reservedSpaceAt(dir string) int64 {
	_, total, err := disk.FileSystemSpace(filepath.Dir(dir))
	if err != nil {
		return 0
	}
	return ReservedFreeBytes(total)
}

// ReservedFreeBytes returns how many bytes snapshots must leave free for guests on a file system of
// the given size.
func ReservedFreeBytes(fileSystemBytes int64) int64 {
	return min(fileSystemBytes/50, int64(2*specs.GiB))
}

// Backend returns the store's files as a storage backend. Changes through it bypass the catalog.
func (l *LocalStore) Backend() repository.Backend {
	return &repository.DirectoryBackend{Path: l.dir, ReservedFreeBytes: reservedSpaceAt(l.dir)}
}

// localWriter is the owner name (repository.Options.LockOwnerID) that this host's agent writes into its
// lock files in the local snapshot store. The other node's agent also writes lock files there, but
// without an owner name.
const localWriter = "local"

// LockOwnerID returns the owner name (repository.Options.LockOwnerID) that this host's agent writes into
// its lock files in any repository but the local one. The name is the ID of the local repository,
// so it is unique to this host.
func (l *LocalStore) LockOwnerID(ctx context.Context) (string, error) {
	store, err := l.Open(ctx)
	if err != nil {
		return "", err
	}
	return store.repository.ID(), nil
}

// Open returns the store, and opens or creates its repository on the first call.
func (l *LocalStore) Open(ctx context.Context) (*Store, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.store != nil {
		return l.store, nil
	}
	backend := l.Backend()
	options := repository.Options{
		LockOwnerID: localWriter, FindSpare: l.FindSpare, MaintainCatalog: true, AuditsOnlyRecords: true,
		CatalogLabel: func(s repository.Snapshot) string { return s.Name },
	}
	opened, err := repository.Open(ctx, backend, options)
	if errors.Is(err, repository.ErrUnreachable) {
		opened, err = repository.Init(ctx, backend, options)
	}
	if err != nil {
		return nil, err
	}
	l.store = NewStore(opened)
	return l.store, nil
}

// growthSamples is how many of a guest's latest snapshots predict the size of its next snapshot.
const growthSamples = 3

// EstimateRepositoryGrowth estimates how many bytes a repository grows by if every guest takes one
// more snapshot. The argument lists the repository's snapshots, oldest first. Each guest's first
// snapshot is ignored, because its size does not predict that of the incremental ones.
func EstimateRepositoryGrowth(snapshots []Snapshot) (bytes int64) {
	later := map[string][]int64{}
	seen := map[string]bool{}
	for _, s := range snapshots {
		if seen[s.VM] {
			later[s.VM] = append(later[s.VM], s.AddedBytes)
		}
		seen[s.VM] = true
	}
	for _, added := range later {
		largest := int64(0)
		for _, n := range added[max(0, len(added)-growthSamples):] {
			largest = max(largest, n)
		}
		bytes += largest
	}
	return bytes
}

// IsSpaceLow reports whether the free space is below a threshold. The threshold is the larger of
// twice the expected growth and 5% of total, with the 5% capped at 10 GiB. If the space was low at
// the previous check (wasLow), the threshold is 20% higher, so that the result does not flap.
func IsSpaceLow(free, total, growth int64, wasLow bool) bool {
	threshold := max(2*growth, min(total/20, int64(10*specs.GiB)))
	if wasLow {
		threshold += threshold / 5
	}
	return free < threshold
}
