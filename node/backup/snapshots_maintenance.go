package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// maintenanceInterval is the time between two rounds of snapshot maintenance.
const maintenanceInterval = 10 * time.Second

// Run maintains the local snapshot store until ctx is cancelled. It deletes expired snapshots,
// updates the low-space alarm, syncs copies to the peer and frees unreferenced data.
func (s *SnapshotManager) Run(ctx context.Context) {
	s.needsPrune.Store(true) // prune once at startup, because a crash during a snapshot leaves unreferenced data
	if !s.LocalStore.Exists() {
		_ = s.measureAges(nil) // before the first snapshot; the first round reports an error
	}
	task.Every(ctx, maintenanceInterval, func() {
		if err := s.expire(ctx); err != nil && ctx.Err() == nil {
			s.Log.Warn("cannot remove expired snapshots", "error", err)
		}
		if !s.LocalStore.Exists() {
			return
		}
		if err := s.updateSpaceAlarm(ctx); err != nil && ctx.Err() == nil {
			s.Log.Warn("cannot check the free space for snapshots", "error", err)
		}
		if err := s.syncToPeer(ctx); err != nil && ctx.Err() == nil && !errors.Is(err, errNoPeer) {
			s.Log.Warn("cannot copy snapshots of protected guests to the other node; will retry", "error", err)
		}
		if !s.needsPrune.Swap(false) {
			return
		}
		if err := s.prune(ctx); err != nil && ctx.Err() == nil {
			s.Log.Warn("cannot free the space of removed snapshots", "error", err)
		}
	})
}

// expire deletes this node's expired snapshots. The peer expires its own copies.
func (s *SnapshotManager) expire(ctx context.Context) (err error) {
	var list []storedSnapshot
	if s.LocalStore.Exists() {
		if _, list, err = s.listLocal(ctx); err != nil {
			return err
		}
	}
	if err := s.measureAges(list); err != nil {
		return err
	}
	for _, snap := range list {
		if !s.ages.hasExpired(snap.Record) || s.isInUse(snap) {
			continue
		}
		if err := snap.store.Remove(ctx, snap.Key); err != nil {
			return err
		}
		s.needsPrune.Store(true)
		s.Journal.Record(events.Info, "snapshot-expired", snap.Spec.Name, fmt.Sprintf("snapshot %s of %s removed, because it expired", snap.Name, snap.Spec.Name))
	}
	return nil
}

// measureAges brings s.ages up to date. It stores them even without snapshots, because a node that has
// stored none believes the dates.
func (s *SnapshotManager) measureAges(list []storedSnapshot) error {
	const key = "local"
	stored := records.NewLocalSettings[snapshotAges](s.db, "snapshot-ages")
	if s.ages.Ages == nil {
		all, err := stored.All()
		if err != nil {
			return fmt.Errorf("load the ages of the snapshots: %w", err)
		}
		s.ages = all[key]
	}
	var snapshots []snapshot.Record
	for _, snap := range list {
		snapshots = append(snapshots, snap.Record)
	}
	now, before := clockReading{vm.HostBootID(), time.Duration(guard.BoottimeNS()), time.Now().Round(0)}, s.ages.Ages
	s.ages = s.ages.advance(now, snapshots)
	sameSnapshots := maps.EqualFunc(before, s.ages.Ages, func(_, _ time.Duration) bool { return true })
	if sameSnapshots && now.Wall.Sub(s.agesSaved).Abs() < agesSaveInterval {
		return nil
	}
	if err := stored.Set(key, &s.ages); err != nil { // not fatal, because a full disk needs its snapshots to expire
		s.Log.Warn("cannot store the ages of the snapshots", "error", err)
	}
	s.agesSaved = now.Wall
	return nil
}

// isInUse reports whether a guest is being restored from the snapshot.
func (s *SnapshotManager) isInUse(snap storedSnapshot) bool {
	g := s.Guests.Get(snap.VM)
	if g == nil {
		return false
	}
	now := g.State()
	restore := now.PendingRestore()
	return restore != nil && restore.Snapshot == snap.Key
}

func (s *SnapshotManager) prune(ctx context.Context) error {
	store, err := s.LocalStore.Open(ctx)
	if err != nil {
		return err
	}
	freed, err := store.Prune(ctx)
	for _, key := range snapshot.UnreadableSnapshotKeys(err) {
		s.Journal.Record(events.Warning, "snapshot-damaged", "", damagedText(s.Node, key))
	}
	if freed > 0 {
		s.Log.Info("removed unreferenced snapshot data", "bytes", freed)
	}
	return err
}
