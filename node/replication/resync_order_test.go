package replication

import (
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/store/bubbletest"
	"vmctl/vm/specs"
)

func TestResyncYieldsToAHigherPriority(t *testing.T) {
	type change func(*statetest.StateFields)
	same := func(*statetest.StateFields) {}
	inSync := func(s *statetest.StateFields) { s.Detached = false }

	for name, test := range map[string]struct {
		db, web change
		yields  bool
	}{
		"both are outdated":     {same, same, true},
		"equal priorities":      {same, func(s *statetest.StateFields) { s.Record.Spec.Recovery.Priority = 10 }, false},
		"db has a rate limit":   {func(s *statetest.StateFields) { s.Record.Spec.Protection.ResyncRate = specs.MiB }, same, false},
		"db is in sync":         {inSync, same, false},
		"web is held in a boot": {same, inSync, false},
		"web is being migrated": {same, func(s *statetest.StateFields) { s.Record.Migration = &records.Migration{} }, false},
	} {
		bubbletest.Test(t, func(t *testing.T) {
			host := &Service{}
			outdated := func(priority int, change change) MigrationThrottler {
				g := statetest.NewGuest(t, "a")
				statetest.SetState(g, func(s *statetest.StateFields) {
					s.Record.Spec.Recovery.Priority = priority
					s.Detached = true
					change(s)
				})
				return NewPrimary(host, g.Guest).Pacer
			}
			db, web := outdated(10, test.db), outdated(0, test.web)

			web.diskRate()
			if rate := db.diskRate(); rate != int64(db.guest.Spec().Protection.ResyncRate) {
				t.Errorf("%s: db is limited to %d bytes a second", name, rate)
			}
			if rate := web.diskRate(); (rate > 0) != test.yields {
				t.Errorf("%s: the limit of web is %d bytes a second", name, rate)
			}

			time.Sleep(5 * time.Second)
			if rate := web.diskRate(); rate != 0 {
				t.Errorf("%s: web is limited to %d bytes a second after the resync of db has ended or stalled", name, rate)
			}
		})
	}
}

func TestResyncDoesNotYieldForEver(t *testing.T) {
	outdated := func(priority int) state.State {
		g := statetest.NewGuest(t, "a")
		statetest.SetState(g, func(s *statetest.StateFields) {
			s.Record.Spec.Recovery.Priority = priority
			s.Detached = true
		})
		return g.State()
	}
	db, web := outdated(10), outdated(0)

	var order resyncOrder
	for day := range 2 {
		began := time.Now().AddDate(0, 0, day)
		for elapsed := time.Duration(0); elapsed < time.Hour; elapsed += 4 * time.Second {
			order.limitOfBatch(db, began.Add(elapsed))
			limit := order.limitOfBatch(web, began.Add(elapsed))
			if (limit > 0) != (elapsed < 10*time.Minute) {
				t.Fatalf("day %d: after %v, the limit of web is %d bytes a second", day, elapsed, limit)
			}
		}
	}
}
