package guest

import (
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
)

// dropCancelledReboot is for a guest that arrives stopped. A reboot is committed before it marks its guest so. Any other has been
// ended by a stop, of which this node has learned only through the tiebreaker.
func dropCancelledReboot(g *state.Guest) error {
	isCancelled := func(op operation.Record) bool { return op.Kind == operation.Reboot && !op.Committed }
	if !g.OwnedOperations().Has(isCancelled) {
		return nil
	}
	return g.UpdateOwnedRecord(func(r *records.Guest) { r.Operations = r.Operations.Without(isCancelled) })
}
