package guest

import (
	"testing"

	"vmctl/ha"
	"vmctl/node/state/statetest"
)

func TestLeaseRecordFollowsTheStoredRecord(t *testing.T) {
	for name, interrupted := range map[string]ha.GuestRecord{
		"a stop":                 {Level: ha.LevelResume},
		"a change of protection": {Level: ha.LevelNone, Run: true},
	} {
		t.Run(name, func(t *testing.T) {
			g := newTestGuest(t, "a")
			statetest.SetState(g, func(s *statetest.StateFields) { s.Record.Run = true })
			err := g.RequestFromLeaseCore(t.Context(), func(id uint64, guest ha.GuestID) ha.Event {
				interrupted.Guest = guest
				return ha.AddGuest{ID: id, Record: interrupted}
			})
			if err != nil {
				t.Fatal(err)
			}
			g.reconcileLeaseRecord(t.Context())
			var got ha.GuestStatus
			err = g.host.Core.WithCore(t.Context(), func(c *ha.LeaseCore) { got = c.Status().Guests[0] })
			if err != nil || got.Level != ha.LevelResume || !got.Run {
				t.Errorf("the lease record is %+v, %v", got.GuestRecord, err)
			}
		})
	}
}
