package backup

import (
	"context"
	"fmt"
	"regexp"
	"time"

	"vmctl/node/api"
)

// removals holds the backups that an older vmctl of this cluster deleted from a target without
// updating the repository catalog. That happened either before an upgrade or on a peer that is not
// upgraded yet. Only the event logs distinguish such deletions from data loss.
type removals struct {
	// audited is when the repository catalog was last known to be complete. Deletion events from
	// before then are ignored. They explain nothing new, and they identify a backup only by a
	// timestamp in whole seconds, which another backup may share.
	audited time.Time
	backups map[string]bool // keyed by guest and time, record key, or backup ID
	last    time.Time       // time of the latest deletion of a backup whose record was readable
}

// unlistedRemoval matches the events of deletions that bypassed the repository catalog. The wording
// is fixed, because released versions write these events.
var unlistedRemoval = regexp.MustCompile(`^(?:the backup of (\S+ of \S+ \S+) is removed from place (\S+)` +
	`|the damaged record (\S+) is removed from place (\S+)` +
	`|backup (\S+), which is missing in place (\S+), is given up)(?: by its user)?$`)

// removedText returns the event text for a deletion that the repository catalog records. The text
// must not match unlistedRemoval.
func removedText(t storedBackup, by string) string {
	return fmt.Sprintf("the backup of %s of %s is removed from place %s%s (backup %s, origin %s)", t.Spec.Name, t.Time.Local().Format(time.DateTime), t.target.Name, by, t.ID, t.origin)
}

// unlistedRemovals searches the event logs of both nodes for backups that were deleted without an
// update of the repository catalog. An unreadable log is skipped. That is safe, because the backups
// then count as lost.
func (b *Manager) unlistedRemovals(ctx context.Context, target string, audited time.Time) removals {
	found := removals{audited: audited, backups: map[string]bool{}}
	filters := []api.EventFilter{{}}
	if b.Commands.Members != nil {
		filters = append(filters, api.EventFilter{Peer: true})
	}
	for _, filter := range filters {
		for event, err := range b.Commands.Events(ctx, filter) {
			if err != nil {
				b.Commands.Log.Info("cannot read which backups were removed", "peer", filter.Peer, "error", err)
				break
			}
			found.add(event, target)
		}
	}
	return found
}

func (r *removals) add(event api.Event, target string) {
	if event.Kind != "backup-removed" || event.Time.Before(r.audited) {
		return
	}
	m := unlistedRemoval.FindStringSubmatch(event.Message)
	if m == nil || m[2]+m[4]+m[6] != target {
		return
	}
	r.backups[m[1]+m[3]+m[5]] = true
	if m[1] != "" && event.Time.After(r.last) {
		r.last = event.Time.Time
	}
}

func (r removals) contains(l catalogEntry) bool {
	return r.backups[l.name+" of "+l.Time.Local().Format(time.DateTime)] || r.backups[l.ID] || r.backups[l.id]
}
