package guest

import (
	"errors"
	"testing"

	"vmctl/node/records"
	"vmctl/node/state"
)

// A command may be in the middle of its work when the news of a failover arrives, by either of two ways.
func TestFormerOwnerDoesNotWriteInTheNewEpoch(t *testing.T) {
	for news, learn := range map[string]func(*Guest){
		"a heartbeat": func(g *Guest) { g.SetOwner("b", 9) },
		"the record": func(g *Guest) {
			record := g.State().Record()
			record.Epoch = 9
			g.MergeRecord(record)
		},
	} {
		g := newIdleGuest(t)
		learn(g)
		before := g.State().Record()

		err := g.UpdateRecord(func(r *records.Guest) { r.Run = !r.Run })
		if !errors.Is(err, state.ErrNotOwned) || g.State().Record().NewerThan(before) {
			t.Errorf("after %s, the former owner has overruled the new one: %v", news, err)
		}
	}
}
