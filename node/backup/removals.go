package backup

import (
	"context"
	"fmt"
	"regexp"
	"time"

	"vmctl/node/api"
)

// removals holds the backups that this cluster deleted from a target with an older vmctl release.
// Such releases did not update the target's list of backups (the repository catalog), so their
// deletions look like data loss. Only the event logs tell the two apart.
type removals struct {
	// audited is when the target's list of backups was last known to match its files. Earlier
	// deletion events are ignored: the list already reflects them, and their one-second timestamps
	// could match another backup by accident.
	audited time.Time
	backups map[string]bool // the deleted backups, each under the identifier in its event: guest and time, record key, or backup ID
	last    time.Time       // time of the latest deletion of a backup whose record was readable
}

// unlistedRemoval matches the event messages that older releases logged when they deleted a backup
// without updating the target's list of backups. The wording must stay as those releases wrote it.
var unlistedRemoval = regexp.MustCompile(`^(?:the backup of (\S+ of \S+ \S+) is removed from place (\S+)` +
	`|the damaged record (\S+) is removed from place (\S+)` +
	`|backup (\S+), which is missing in place (\S+), is given up)(?: by its user)?$`)

// removedText returns the event message for a deleted backup. The message must not match
// unlistedRemoval, the pattern by which deletions of older releases are recognized.
func removedText(t storedBackup, by string) string {
	return fmt.Sprintf("the backup of %s of %s is removed from place %s%s (backup %s, origin %s)", t.Spec.Name, t.Time.Local().Format(time.DateTime), t.target.Name, by, t.ID, t.origin)
}

// unlistedRemovals searches the event logs of both nodes for backups that an older release deleted
// without updating the target's list of backups. An unreadable log is skipped. That is safe: the
// backups then count as lost, which only suspends pruning.
func (b *Manager) unlistedRemovals(ctx context.Context, target string, audited time.Time) removals {
	found := removals{audited: audited, backups: map[string]bool{}}
	filters := []api.EventFilter{{}}
	if b.Peers.Members != nil {
		filters = append(filters, api.EventFilter{Peer: true})
	}
	for _, filter := range filters {
		for event, err := range b.status.Events(ctx, filter) {
			if err != nil {
				b.Log.Info("cannot read which backups were removed", "peer", filter.Peer, "error", err)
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
