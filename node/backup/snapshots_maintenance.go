package backup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/node/events"
	"vmctl/node/task"
	"vmctl/snapshot"
	"vmctl/vm/guard"
)

// maintenanceInterval is the time between two rounds of snapshot maintenance.
const maintenanceInterval = 10 * time.Second

// Run maintains the local snapshot store until ctx is cancelled. It deletes expired snapshots,
// updates the low-space alarm, syncs copies to the peer and frees unreferenced data.
func (s *SnapshotManager) Run(ctx context.Context) {
	s.needsPrune.Store(true) // prune once at startup, because a crash during a snapshot leaves unreferenced data
	task.Every(ctx, maintenanceInterval, func() {
		if !s.LocalStore.Exists() {
			return
		}
		if err := s.expire(ctx); err != nil && ctx.Err() == nil {
			s.Commands.Log.Warn("cannot remove expired snapshots", "error", err)
		}
		if err := s.updateSpaceAlarm(ctx); err != nil && ctx.Err() == nil {
			s.Commands.Log.Warn("cannot check the free space for snapshots", "error", err)
		}
		if err := s.syncToPeer(ctx); err != nil && ctx.Err() == nil && !errors.Is(err, errNoPeer) {
			s.Commands.Log.Warn("cannot copy snapshots of protected guests to the other node; will retry", "error", err)
		}
		if !s.needsPrune.Swap(false) {
			return
		}
		if err := s.prune(ctx); err != nil && ctx.Err() == nil {
			s.Commands.Log.Warn("cannot free the space of removed snapshots", "error", err)
		}
	})
}

// expire deletes this node's expired snapshots. The peer expires its own copies.
func (s *SnapshotManager) expire(ctx context.Context) error {
	_, list, err := s.listLocal(ctx)
	if err != nil {
		return err
	}
	now, uptime := time.Now(), time.Duration(guard.BoottimeNS())
	s.clock.observe(now, uptime)
	for _, snap := range list {
		if snap.Expires.IsZero() || !s.clock.hasExpired(snap.Time, snap.Expires, now, uptime) || s.isInUse(snap) {
			continue
		}
		if err := snap.store.Remove(ctx, snap.Key); err != nil {
			return err
		}
		s.needsPrune.Store(true)
		s.Commands.Journal.Record(events.Info, "snapshot-expired", snap.Spec.Name, fmt.Sprintf("snapshot %s of %s removed, because it expired", snap.Name, snap.Spec.Name))
	}
	return nil
}

// isInUse reports whether a guest is being restored from the snapshot.
func (s *SnapshotManager) isInUse(snap storedSnapshot) bool {
	g := s.Commands.Guests.Get(snap.VM)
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
		s.Commands.Journal.Record(events.Warning, "snapshot-damaged", "", damagedText(s.Commands.Node, key))
	}
	if freed > 0 {
		s.Commands.Log.Info("removed unreferenced snapshot data", "bytes", freed)
	}
	return err
}
