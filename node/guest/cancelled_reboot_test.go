package guest

import (
	"errors"
	"testing"

	"vmctl/node/operation"
	"vmctl/node/records"
)

func TestStoppedArrivalKeepsOnlyACommittedReboot(t *testing.T) {
	for _, isCommitted := range []bool{false, true} {
		g := newTestGuest(t, "a")
		err := g.UpdateRecord(func(r *records.Guest) {
			r.Operations = operation.List{{Kind: operation.Reboot, Committed: isCommitted}}
		})
		err = errors.Join(err, dropCancelledReboot(g.Guest.Guest))
		if err != nil || (len(g.OwnedOperations()) == 1) != isCommitted {
			t.Errorf("committed %t: %v, %v", isCommitted, g.OwnedOperations(), err)
		}
	}
}
