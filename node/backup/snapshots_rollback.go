package backup

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
)

// RollBackCrashedGuest resumes a crashed guest from its newest snapshot with memory. If takenBefore
// is not zero, the snapshot must be older than that time. The crashed state is saved as a snapshot
// first. If the rollback fails, the guest boots instead.
func (s *SnapshotManager) RollBackCrashedGuest(ctx context.Context, uuid string, takenBefore time.Time) {
	g := s.Guests.Get(uuid)
	if g == nil {
		return
	}
	name, err := s.rollbackSnapshot(ctx, uuid, g.State().Record().Snapshots, takenBefore)
	if err == nil {
		_, err = s.RestoreSnapshot(ctx, uuid, name, api.RestoreOptions{}, func(api.SnapshotProgress) {})
	}
	if err != nil {
		s.Journal.Record(events.Warning, "snapshot-booted", g.Name(), fmt.Sprintf("%s boots after its crash, because it cannot resume from a snapshot: %s", g.Name(), events.JoinLines(err.Error())))
		g.ClearStartDelay()
	}
}

// rollbackSnapshot returns the ID of the guest's newest snapshot with memory. It skips snapshots of
// states that the user has left behind by reverting to an earlier snapshot. ancestors lists the
// snapshots from which the guest's current state descends.
func (s *SnapshotManager) rollbackSnapshot(ctx context.Context, uuid string, ancestors []string, before time.Time) (string, error) {
	list, err := s.listForGuest(ctx, uuid)
	if err != nil {
		return "", err
	}
	skip := abandonedSnapshots(list, ancestors)
	for i := len(list) - 1; i >= 0; i-- {
		if list[i].Memory && !skip[list[i].ID] && (before.IsZero() || list[i].Time.Before(before)) {
			return list[i].ID, nil
		}
	}
	return "", api.Errorf(api.NotFound, "no usable snapshot includes its memory")
}

// preRestoreNamePattern matches the names of the snapshots that a restore takes automatically.
var preRestoreNamePattern = regexp.MustCompile(`^before-restore-\d{8}-\d{6}(-\d+)?$`)

// abandonedSnapshots returns the IDs of the snapshots that the user has left behind by reverting
// the guest to an earlier snapshot. Each revert first takes an automatic snapshot. That snapshot is
// abandoned, and so are its ancestors, except those in ancestors, the guest's current lineage.
// ancestors alone cannot decide, because it may be stale after a failover.
func abandonedSnapshots(list []storedSnapshot, ancestors []string) map[string]bool {
	ids := map[string]bool{}
	for _, snap := range list {
		if !preRestoreNamePattern.MatchString(snap.Name) {
			continue
		}
		ids[snap.ID] = true
		for _, id := range snap.Before {
			if len(ancestors) > 0 && !slices.Contains(ancestors, id) {
				ids[id] = true
			}
		}
	}
	return ids
}
