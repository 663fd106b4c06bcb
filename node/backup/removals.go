package backup

import (
	"context"
	"fmt"
	"regexp"
	"time"

	"vmctl/node/api"
)

// removals are the backups that this cluster has removed from a place without an entry in the catalog:
// before an upgrade, or on a peer that is not upgraded yet. Only the event logs tell these from losses.
type removals struct {
	// audited is when the catalog last accounted for everything. An earlier removal explains nothing more;
	// its event names only the second of its backup, which another backup may share.
	audited time.Time
	backups map[string]bool // by guest and time, by record, or by ID
	last    time.Time       // of the last one whose record was readable
}

// unlistedRemoval matches the events of such removals. Their wording is fixed, because released versions
// write them.
var unlistedRemoval = regexp.MustCompile(`^(?:the backup of (\S+ of \S+ \S+) is removed from place (\S+)` +
	`|the damaged record (\S+) is removed from place (\S+)` +
	`|backup (\S+), which is missing in place (\S+), is given up)(?: by its user)?$`)

// removedText is the event for a backup that is removed with an entry in the catalog. It must not match
// unlistedRemoval.
func removedText(t there, by string) string {
	return fmt.Sprintf("the backup of %s of %s is removed from place %s%s (backup %s, origin %s)", t.Spec.Name, t.Time.Local().Format(time.DateTime), t.place.Name, by, t.ID, t.origin)
}

// unlistedRemovals reads both nodes' events. A log that cannot be read explains nothing, which errs on
// the safe side.
func (b *Backups) unlistedRemovals(ctx context.Context, place string, audited time.Time) removals {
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
			found.add(event, place)
		}
	}
	return found
}

func (r *removals) add(event api.Event, place string) {
	if event.Kind != "backup-removed" || event.Time.Before(r.audited) {
		return
	}
	m := unlistedRemoval.FindStringSubmatch(event.Message)
	if m == nil || m[2]+m[4]+m[6] != place {
		return
	}
	r.backups[m[1]+m[3]+m[5]] = true
	if m[1] != "" && event.Time.After(r.last) {
		r.last = event.Time.Time
	}
}

func (r removals) include(l listed) bool {
	return r.backups[l.name+" of "+l.Time.Local().Format(time.DateTime)] || r.backups[l.ID] || r.backups[l.id]
}
