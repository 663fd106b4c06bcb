package guest

import (
	"fmt"
	"slices"
	"strings"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// reportLostChanges records an event if next, the record of a later owner, descends from an earlier spec than this node
// knows. The former owner has then accepted a change that it could not pass on.
func reportLostChanges(g *state.Guest, journal *events.Journal, next records.Guest) {
	known := g.State().Record()
	if next.Removed || !next.Lacks(known) {
		return
	}
	keys := slices.DeleteFunc(specs.ChangedKeys(known.OwnSpec(), next.OwnSpec()), func(key string) bool { return key == "-" })
	if len(keys) > 0 {
		text := fmt.Sprintf("a change of %s was undone by its failover, because it had not reached the new owner; check these settings: %s",
			known.Spec.Name, strings.Join(keys, ", "))
		journal.Record(events.Warning, "operation-undone", next.Spec.Name, text)
	}
}
