package backup

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// OtherSites gives access to the recovery points of replicated guests.
type OtherSites interface {
	// ReadSpare returns repository.ErrNotFound if neither site has the block.
	ReadSpare(ctx context.Context, ref repository.BlockRef) ([]byte, error)
	// OpenedStores returns the repositories of points that this agent uses, by name.
	OpenedStores() map[string]*snapshot.Store
}

const (
	spareTimeout = 30 * time.Second
	// pauseFactor is how many times longer than a failed search or a repair took it is not repeated.
	pauseFactor = 10
)

// Spares finds intact copies of damaged data: in the snapshots of all nodes, at the other site and in the backup targets.
type Spares struct {
	repos  *Repositories
	stores *snapshots.Stores
	sites  OtherSites

	outages sync.Map // outage by the name of the source
}

type outage struct {
	cause   error
	retryAt time.Time
}

// NewSpares returns the Spares of a node.
func NewSpares(repos *Repositories, stores *snapshots.Stores, sites OtherSites) *Spares {
	return &Spares{repos: repos, stores: stores, sites: sites}
}

type spareStore struct {
	name string
	open func(context.Context) (*snapshot.Store, error)
}

func (s spareStore) read(ctx context.Context, ref repository.BlockRef) ([]byte, error) {
	store, err := s.open(ctx)
	if err != nil {
		return nil, err
	}
	return store.Repository().ReadSpare(ctx, ref)
}

// allStores returns this site's stores, the nearest first.
func (s *Spares) allStores() ([]spareStore, error) {
	all := []spareStore{{"node " + s.stores.Node, s.repos.local.Open}}
	for _, node := range s.stores.OtherNodes() {
		open := func(ctx context.Context) (*snapshot.Store, error) { return s.stores.OpenStoreOf(ctx, node) }
		all = append(all, spareStore{"node " + node, open})
	}

	targets, err := s.repos.catalog.targets()
	for _, target := range targets {
		open := func(ctx context.Context) (*snapshot.Store, error) { return s.repos.store(ctx, target) }
		all = append(all, spareStore{"target " + target.Name, open})
	}
	return all, err
}

// Find implements repository.SpareFunc. Its error names the sources that could not be asked.
func (s *Spares) Find(ctx context.Context, ref repository.BlockRef) ([]byte, error) {
	stores, err := s.allStores()
	if err != nil {
		return nil, err
	}

	var reasons []string
	for _, store := range stores {
		data, err := s.ask(ctx, store.name, store.read, ref)
		if err == nil {
			return data, nil
		}
		if !errors.Is(err, repository.ErrNotFound) {
			reasons = append(reasons, store.name+" cannot be read")
		}
	}

	data, err := s.ask(ctx, "the other site of "+ref.Guest, s.sites.ReadSpare, ref)
	if err == nil {
		return data, nil
	}
	if !errors.Is(err, repository.ErrNotFound) {
		reasons = append(reasons, oneLine(err))
	}
	if len(reasons) == 0 {
		return nil, repository.ErrNotFound
	}
	return nil, errors.New(strings.Join(reasons, "; "))
}

// ask leaves a source alone after it has hung, because it would delay every block.
func (s *Spares) ask(ctx context.Context, name string, read repository.SpareFunc, ref repository.BlockRef) ([]byte, error) {
	stored, _ := s.outages.Load(name)
	if last, hasFailed := stored.(outage); hasFailed && time.Now().Before(last.retryAt) {
		return nil, last.cause
	}

	limited, cancel := context.WithTimeout(ctx, spareTimeout)
	defer cancel()
	began := time.Now()
	data, err := read(limited, ref)
	took := time.Since(began)
	if err != nil && !errors.Is(err, repository.ErrNotFound) && took > time.Second {
		s.outages.Store(name, outage{err, time.Now().Add(pauseFactor * took)})
	}
	return data, err
}

// openCopy opens a disk of a snapshot in the first store that has the snapshot.
func (s *Spares) openCopy(ctx context.Context, snapshotID, diskName string) (*repository.SnapshotStreamReader, error) {
	stores, err := s.allStores()
	if err != nil {
		return nil, err
	}

	for _, store := range stores {
		stream, err := store.openDisk(ctx, snapshotID, diskName)
		if err == nil {
			return stream.WithContext(ctx), nil
		}
	}
	return nil, fmt.Errorf("another copy of snapshot %s: %w", snapshotID, repository.ErrNotFound)
}

func (s spareStore) openDisk(ctx context.Context, snapshotID, diskName string) (*repository.SnapshotStreamReader, error) {
	ctx, cancel := context.WithTimeout(ctx, spareTimeout)
	defer cancel()

	store, err := s.open(ctx)
	if err != nil {
		return nil, err
	}
	list, _ := store.List(ctx) // an unreadable record is no copy
	for _, snap := range list {
		if snap.ID == snapshotID && !snap.RecoveryPoint {
			return store.OpenDisk(ctx, snap.Key, diskName)
		}
	}
	return nil, repository.ErrNotFound
}
