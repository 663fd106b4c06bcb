package dr

import (
	"sync/atomic"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

func (s shop) hasEvent(kind string) bool {
	for event, err := range s.Status.Events(s.T.Context(), api.EventFilter{}) {
		s.Must(err)
		if event.Kind == kind {
			return true
		}
	}
	return false
}

// restoreWithNewUUID restores till while its UUID is taken, and returns the new one.
func restoreWithNewUUID(t *testing.T, leftOut ...string) (shop, string) {
	spec := tillWithCPUs(1)
	backups := snapshotstest.NewHost(t)
	_, backup := backups.SnapshotOf(snapshot.Record{Spec: spec, LeftOut: leftOut})
	s := withEmptyDatabase(t, spec.UUID, nil)
	other := agenttest.Spec("other", specs.ProtectNone)
	other.UUID = spec.UUID
	_, err := s.Creator.Create(t.Context(), other, false)
	s.Must(err)

	snaps := snapshots.New(snapshots.NewStores(s.Base, s.DB, backups.Local), s.Remover, "")
	cloner := snapshots.NewCloner(snaps, s.Capacity, s.Topology, s.Creator, s.Power, s.Remover, nil, disk.QEMUImg{})
	_, err = cloner.RecreateDeletedGuest(t.Context(), backup.ID, "till", api.RestoreOptions{Force: true}, func(api.SnapshotProgress) {})
	s.Must(err)
	restored, _ := s.Guests.LookupSpec("till")
	return s, restored.UUID
}

func TestGuestWithANewUUIDAsksForTheOriginal(t *testing.T) {
	s, id := restoreWithNewUUID(t, "replication to a second site")
	s.WantRefusal(s.dr.Confirm(t.Context(), id), api.Unsafe, "--confirm-not-promoted")
	s.addHQ(offsite.Tenure{Generation: 1, Holder: "former"})
	s.Must(s.dr.Confirm(t.Context(), id))
}

func TestAddingTheSiteFencesAGuestWithANewUUID(t *testing.T) {
	s, id := restoreWithNewUUID(t)
	s.Must(s.Do("till", api.Start))

	s.addHQ(offsite.Tenure{Generation: 2, Holder: offsite.Acceptor})
	s.dr.settleDoubts(t.Context())
	s.WantRefusal(s.dr.CheckHeld(id), api.Unsafe, "would run twice")
}

func TestAddingTheSiteFencesARecalledGuest(t *testing.T) {
	for _, site := range []string{"hq", "typo"} {
		s := restoreOnEmptyHost(t, false)
		claim := offsite.Claim{Tenure: offsite.Tenure{Generation: 1, Holder: "former"}, Site: site, IsOwn: true}
		s.Must(s.dr.doubts.table.Set(s.id, nil))
		s.Must(s.dr.adopt(s.id, claimFile{Claim: claim.At(offsite.Held), Enabled: &records.DRGuest{RPO: time.Minute}}))
		s.Must(s.dr.ConfirmNotPromoted(t.Context(), "till"))
		s.Must(s.Do("till", api.Start))

		s.addHQ(offsite.Tenure{Generation: 2, Holder: offsite.Acceptor})
		s.dr.settleDoubts(t.Context())
		s.WantRefusal(s.dr.CheckHeld(s.id), api.Unsafe, "gone to site hq")
	}
}

func TestRestoredGuestLearnsOfALaterPromotion(t *testing.T) {
	former := offsite.Tenure{Generation: 1, Holder: "former"}
	for _, kind := range []string{"restored", "registered", "new UUID"} {
		t.Run(kind, func(t *testing.T) {
			s := restoreOnEmptyHost(t, false)
			id := s.id
			switch kind {
			case "new UUID":
				s, id = restoreWithNewUUID(t)
			case "registered":
				claim := offsite.Claim{Tenure: former, Site: "hq", IsOwn: true}
				s.Must(s.dr.adopt(id, claimFile{Claim: claim.At(offsite.Held), Enabled: &records.DRGuest{RPO: time.Minute}}))
			}

			var tenure atomic.Pointer[offsite.Tenure]
			tenure.Store(&former)
			s.addChangingHQ(func() offsite.Tenure { return *tenure.Load() })
			s.Must(s.Do("till", api.Start))
			s.dr.settleDoubts(t.Context())
			s.Must(s.dr.CheckHeld(id))

			tenure.Store(&offsite.Tenure{Generation: 2, Holder: offsite.Acceptor})
			s.dr.settleDoubts(t.Context())
			s.WantRefusal(s.dr.CheckHeld(id), api.Unsafe, "would run twice")
		})
	}
}

func TestRestoredGuestNeedsTheLineOnlyForAColdStart(t *testing.T) {
	s := restoreOnEmptyHost(t, false)
	hq := s.addChangingHQ(func() offsite.Tenure { return offsite.Tenure{Generation: 1, Holder: "former"} })
	s.Must(s.Do("till", api.Start))
	hq.Close()
	s.WantRefusal(s.dr.Confirm(t.Context(), s.id), api.Unsafe, "--confirm-not-promoted")

	s.dr.observeRunning(nil)
	s.Must(s.dr.Confirm(t.Context(), s.id))
}
