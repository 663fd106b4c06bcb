package backup

import (
	"context"
	"fmt"
	"slices"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/snapshot"
)

// damagedRecords returns the local store and the keys of its unreadable records.
func damagedRecords(ctx context.Context, s *SnapshotManager) (*snapshot.Store, []string, error) {
	store, err := s.LocalStore.Open(ctx)
	if err != nil {
		return nil, nil, err
	}
	_, err = store.List(ctx)
	if keys := snapshot.UnreadableSnapshotKeys(err); len(keys) > 0 {
		return store, keys, nil
	}
	return store, nil, err
}

// damagedText explains the effect of an unreadable record and how to remove it. The record's guest
// is unknown, so "damaged" in the command is only a placeholder.
func damagedText(node, key string) string {
	return fmt.Sprintf("node %s cannot read the record of a snapshot, and frees no space until that is fixed: `vmctl snapshot rm damaged %s` on that node removes the record", node, key)
}

// removeDamagedSnapshot removes the unreadable record with the given key. It returns fallback if
// key does not name an unreadable record.
func removeDamagedSnapshot(ctx context.Context, s *SnapshotManager, key string, fallback error) error {
	store, keys, err := damagedRecords(ctx, s)
	if err != nil {
		return err
	}
	if !slices.Contains(keys, key) {
		return fallback
	}
	for _, g := range s.Guests.List() {
		now := g.State()
		if restore := now.PendingRestore(); restore != nil && restore.Snapshot == key {
			return api.Errorf(api.Conflict, "remove record %s: %s is being restored from it", key, g.Name())
		}
	}
	if err := store.Remove(ctx, key); err != nil {
		return err
	}
	s.needsPrune.Store(true)
	s.Journal.Record(events.Info, "snapshot-removed", "", fmt.Sprintf("the damaged record %s was removed by the user", key))
	return nil
}
