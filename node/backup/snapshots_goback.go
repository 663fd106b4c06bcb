package backup

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/state"
)

// GoBack has a guest that has crashed go on from its newest snapshot with memory, which has to be
// older than before if that is not zero. What it was at its end is kept. If that fails, it boots.
func (s *Snapshots) GoBack(ctx context.Context, uuid string, before time.Time) {
	g := s.Commands.Guests.Get(uuid)
	if g == nil {
		return
	}
	name, err := s.newest(ctx, uuid, g.Now().Record.Snapshots, before)
	if err == nil {
		_, err = s.RestoreSnapshot(ctx, uuid, name, api.RestoreOptions{}, func(api.SnapshotWork) {})
	}
	if err != nil {
		s.Commands.Journal.Record(events.Warning, "snapshot-booted", g.Name(), fmt.Sprintf("%s boots after its crash, because it cannot go on from a snapshot: %s", g.Name(), events.OneLine(err.Error())))
		g.Change(func(s *state.State) { s.Hold = time.Time{} })
	}
}

// newest is the ID of a guest's last snapshot that has its memory, and was not taken of what
// a restore has replaced. from are those that the guest went on from.
func (s *Snapshots) newest(ctx context.Context, uuid string, from []string, before time.Time) (string, error) {
	list, err := s.of(ctx, uuid)
	if err != nil {
		return "", err
	}
	skip := undone(list, from)
	for i := len(list) - 1; i >= 0; i-- {
		if list[i].Memory && !skip[list[i].ID] && (before.IsZero() || list[i].Time.Before(before)) {
			return list[i].ID, nil
		}
	}
	return "", api.Errorf(api.NotFound, "there is none with its memory")
}

// byRestore matches the names of the snapshots that a restore takes by itself.
var byRestore = regexp.MustCompile(`^before-restore-\d{8}-\d{6}(-\d+)?$`)

// undone are the IDs of the snapshots that restores have taken, and of those that led there and not
// to the guest as it is. One that from merely lacks counts: from may be behind after a failover.
func undone(list []kept, from []string) map[string]bool {
	ids := map[string]bool{}
	for _, one := range list {
		if !byRestore.MatchString(one.Name) {
			continue
		}
		ids[one.ID] = true
		for _, id := range one.Before {
			if len(from) > 0 && !slices.Contains(from, id) {
				ids[id] = true
			}
		}
	}
	return ids
}
