package guest

import (
	"testing"
	"testing/synctest"

	"vmctl/ha"
	"vmctl/node/state/statetest"
	"vmctl/node/task"
	"vmctl/store/bubbletest"
)

func TestLeaseRecordFollowsTheStoredRecord(t *testing.T) {
	for name, interrupted := range map[string]ha.GuestRecord{
		"a stop":                 {Level: ha.LevelResume},
		"a change of protection": {Level: ha.LevelNone, Run: true},
	} {
		t.Run(name, func(t *testing.T) {
			g := newTestGuest(t, "a")
			statetest.SetState(g, func(s *statetest.StateFields) { s.Record.Run = true })
			err := g.Lease.RequestFromLeaseCore(t.Context(), func(id uint64, guest ha.GuestID) ha.Event {
				interrupted.Guest = guest
				return ha.AddGuest{ID: id, Record: interrupted}
			})
			if err != nil {
				t.Fatal(err)
			}
			if err := g.Lease.reconcileLeaseRecord(t.Context()); err != nil {
				t.Fatal(err)
			}
			var got ha.GuestStatus
			err = g.host.Core.WithLeaseStateMachine(t.Context(), func(c *ha.LeaseCore) { got = c.Status().Guests[0] })
			if err != nil || got.Level != ha.LevelResume || !got.Run {
				t.Errorf("the lease record is %+v, %v", got.GuestRecord, err)
			}
		})
	}
}

// TestStaleLeaseRecordIsCorrected checks that a running guest's lease record is corrected after a
// command that could neither finish nor undo its change.
func TestStaleLeaseRecordIsCorrected(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newTestGuest(t, "a")
		request := func(newEvent func(uint64, ha.GuestID) ha.Event) {
			if err := g.Lease.RequestFromLeaseCore(t.Context(), newEvent); err != nil {
				t.Fatal(err)
			}
		}
		request(func(id uint64, guest ha.GuestID) ha.Event {
			return ha.AddGuest{ID: id, Record: ha.GuestRecord{Guest: guest, Level: ha.LevelResume, Run: true}}
		})
		defer task.Start(t.Context(), g.Lease.maintainLeaseRecord)()
		synctest.Wait()
		request(func(id uint64, guest ha.GuestID) ha.Event {
			return ha.SetLevel{ID: id, Guest: guest, Level: ha.LevelNone}
		})
		if !g.Lease.leaseRecordDiffers(t.Context()) {
			t.Fatal("the lease record still has the stored level")
		}
		g.Lease.MarkLeaseRecordStale()
		synctest.Wait()
		if g.Lease.leaseRecordDiffers(t.Context()) {
			t.Error("the lease record was not corrected")
		}
	})
}
