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
const snapshotsKeepEvery = 10 * time.Second

// Run maintains the local snapshot store until ctx is cancelled. It deletes expired snapshots,
// updates the low-space alarm, syncs copies to the peer and frees unreferenced data.
func (s *Snapshots) Keep(ctx context.Context) {
	s.unused.Store(true) // a previous agent may have died while writing a snapshot
	task.Every(ctx, snapshotsKeepEvery, func() {
		if !s.Local.There() {
			return
		}
		if err := s.expire(ctx); err != nil && ctx.Err() == nil {
			s.Commands.Log.Warn("cannot remove snapshots whose time is over", "error", err)
		}
		if err := s.watchRoom(ctx); err != nil && ctx.Err() == nil {
			s.Commands.Log.Warn("cannot see whether snapshots have room", "error", err)
		}
		if err := s.share(ctx); err != nil && ctx.Err() == nil && !errors.Is(err, errAlone) {
			s.Commands.Log.Warn("cannot bring snapshots of protected guests to the other node; vmctl tries again", "error", err)
		}
		if !s.unused.Swap(false) {
			return
		}
		if err := s.prune(ctx); err != nil && ctx.Err() == nil {
			s.Commands.Log.Warn("cannot give back the space of removed snapshots", "error", err)
		}
	})
}

// expire deletes this node's expired snapshots. The peer expires its own copies.
func (s *Snapshots) expire(ctx context.Context) error {
	_, list, err := s.here(ctx)
	if err != nil {
		return err
	}
	now, up := time.Now(), time.Duration(guard.Now())
	s.clock.see(now, up)
	for _, one := range list {
		if one.Expires.IsZero() || !s.clock.over(one.Time, one.Expires, now, up) || s.inUse(one) {
			continue
		}
		if err := one.shelf.Remove(ctx, one.Key); err != nil {
			return err
		}
		s.unused.Store(true)
		s.Commands.Journal.Record(events.Info, "snapshot-expired", one.Spec.Name, fmt.Sprintf("snapshot %s of %s removed, because its time is over", one.Name, one.Spec.Name))
	}
	return nil
}

// isInUse reports whether a guest is being restored from the snapshot.
func (s *Snapshots) inUse(one kept) bool {
	g := s.Commands.Guests.Get(one.VM)
	if g == nil {
		return false
	}
	now := g.Now()
	restore := now.Restoring()
	return restore != nil && restore.Snapshot == one.Key
}

func (s *Snapshots) prune(ctx context.Context) error {
	shelf, err := s.Local.Shelf(ctx)
	if err != nil {
		return err
	}
	freed, err := shelf.Prune(ctx)
	for _, key := range snapshot.Unreadable(err) {
		s.Commands.Journal.Record(events.Warning, "snapshot-damaged", "", damagedText(s.Commands.Node, key))
	}
	if freed > 0 {
		s.Commands.Log.Info("removed what no snapshot needs", "bytes", freed)
	}
	return err
}
