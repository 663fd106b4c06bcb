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
func damagedRecords(ctx context.Context, s *Snapshots) (*snapshot.Shelf, []string, error) {
	shelf, err := s.Local.Shelf(ctx)
	if err != nil {
		return nil, nil, err
	}
	_, err = shelf.List(ctx)
	if keys := snapshot.Unreadable(err); len(keys) > 0 {
		return shelf, keys, nil
	}
	return shelf, nil, err
}

// damagedText explains the effect of an unreadable record and how to remove it. The record's guest
// is unknown, so "damaged" in the command is only a placeholder.
func damagedText(node, key string) string {
	return fmt.Sprintf("node %s cannot read the record of a snapshot, and frees no space until that is mended: `vmctl snapshot rm damaged %s` on that node removes it", node, key)
}

// removeDamagedSnapshot removes the unreadable record with the given key. It returns fallback if
// key does not name an unreadable record.
func snapshotsRemoveDamaged(ctx context.Context, s *Snapshots, key string, otherwise error) error {
	shelf, keys, err := damagedRecords(ctx, s)
	if err != nil {
		return err
	}
	if !slices.Contains(keys, key) {
		return otherwise
	}
	for _, g := range s.Commands.Guests.List() {
		now := g.Now()
		if restore := now.Restoring(); restore != nil && restore.Snapshot == key {
			return api.Errorf(api.Conflict, "remove record %s: %s is being restored from it", key, g.Name())
		}
	}
	if err := shelf.Remove(ctx, key); err != nil {
		return err
	}
	s.unused.Store(true)
	s.Commands.Journal.Record(events.Info, "snapshot-removed", "", fmt.Sprintf("the damaged record %s is removed by its user", key))
	return nil
}
