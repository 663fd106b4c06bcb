package state_test

import (
	"errors"
	"sync"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/store"
	"vmctl/vm/specs"
)

// TestUpdateRecordKeepsPeerChanges checks that a concurrent write by the peer is not lost, whether
// it has only been stored or also merged, and that the newest record is the visible one.
func TestUpdateRecordKeepsPeerChanges(t *testing.T) {
	t.Parallel()
	for name, learn := range map[string]func(*statetest.Guest, records.Guest){
		"stored":             func(*statetest.Guest, records.Guest) {},
		"stored and learned": func(g *statetest.Guest, theirs records.Guest) { g.MergeRecord(theirs) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g := statetest.NewGuest(t, "a")
			theirs := g.State().Record()
			theirs.Epoch, theirs.Version, theirs.Spec.CPUs = 1, 5, 7
			err := g.Host.DB.Update(func(tx *store.Tx) error {
				_, err := records.Guests.Put(tx, g.ID, theirs)
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
			if err := g.UpdateRecord(func(r *records.Guest) { learn(g, theirs); r.Run = true }); err != nil {
				t.Fatal(err)
			}
			var stored store.Row[records.Guest]
			err = g.Host.DB.View(func(tx *store.Tx) (err error) {
				stored, err = records.Guests.Get(tx, g.ID)
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
			for where, r := range map[string]records.Guest{"stored": stored.Value, "seen": g.State().Record()} {
				if !r.Run || r.Spec.CPUs != 7 || !r.NewerThan(theirs) {
					t.Errorf("%s: Run=%t, %d CPUs, version %d", where, r.Run, r.Spec.CPUs, r.Version)
				}
			}
		})
	}
}

// TestLatestOwnerWins checks that late news of an earlier owner does not replace the current owner.
func TestLatestOwnerWins(t *testing.T) {
	t.Parallel()
	g := statetest.NewGuest(t, "b")
	for epoch := uint64(2); epoch < 2000; epoch += 2 {
		var late sync.WaitGroup
		statetest.SetStateWithoutWaking(g, func(*statetest.StateFields) { // hold the lock so that all goroutines queue up
			for range 4 {
				late.Go(func() { g.SetOwner("b", epoch) })
			}
			late.Go(func() { g.TakeOver(ha.TakeOver{Epoch: epoch + 1}) })
			time.Sleep(10 * time.Microsecond)
		})
		late.Wait()
		if now := g.State(); now.Epoch() != epoch+1 || !now.IsOwner() {
			t.Fatalf("owner %s, epoch %d; want this node at epoch %d", now.Owner(), now.Epoch(), epoch+1)
		}
	}
}

// TestProtectionLevel checks that an unprotected guest stays unprotected while its migration to
// this node is finalized, unless a previous agent may have been protecting it.
func TestProtectionLevel(t *testing.T) {
	g := statetest.NewGuest(t, "a")
	for _, test := range []struct {
		from, keeps string
		adopted     bool
		want        string
	}{
		{"", "", false, specs.ProtectResume},
		{"b", specs.ProtectNone, false, specs.ProtectNone},
		{"b", specs.ProtectNone, true, specs.ProtectResume},
		{"b", specs.ProtectResume, false, specs.ProtectResume},
		{"a", specs.ProtectNone, false, specs.ProtectResume},
	} {
		statetest.SetState(g, func(s *statetest.StateFields) {
			s.Machine, s.Record.Migration = &state.Machine{StartedByPreviousAgent: test.adopted}, nil
			if test.from != "" {
				s.Record.Migration = &records.Migration{From: test.from, Protection: specs.Protection{Level: test.keeps}}
			}
		})
		if now := g.State(); now.ProtectionLevel() != test.want {
			t.Errorf("%+v: %s", test, now.ProtectionLevel())
		}
	}
}

// The new owner's record is stored before it is merged, and meanwhile a former owner outside the seat knows of no owner.
func TestFormerOwnerOutsideTheSeatDoesNotWriteInTheNewEpoch(t *testing.T) {
	t.Parallel()
	g := statetest.NewGuest(t, "a")
	g.SetOwner("a", 1)
	g.LeaveSeat()

	theirs := g.State().Record()
	theirs.Epoch = 2
	err := g.Host.DB.Update(func(tx *store.Tx) error {
		_, err := records.Guests.Put(tx, g.ID, theirs)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	err = g.UpdateRecord(func(r *records.Guest) { r.Run = !r.Run })
	if !errors.Is(err, state.ErrNotOwned) {
		t.Errorf("the former owner has overruled the new one: %v", err)
	}
}
