package replication

import (
	"os"
	"testing"

	"vmctl/node/records"
	"vmctl/node/replication/ledger"
)

func (s *testSecondary) advertisedCount(t *testing.T) int {
	t.Helper()
	list, err := s.Diverged.Advertised()
	must(t, err)
	return len(list)
}

func (s *testSecondary) removeAllDiverged(t *testing.T) {
	t.Helper()
	for _, epoch := range []uint64{3, 9, 10} {
		must(t, os.RemoveAll(s.divergedDir(epoch)))
	}
}

// Each exchange of records asks for every guest's list. A directory that is planted shows whether the storage was read.
func TestEmptyListIsAdvertisedWithoutReadingAgain(t *testing.T) {
	s := newTestSecondary(t, "b")
	s.removeAllDiverged(t)
	s.advertisedCount(t)
	must(t, os.Mkdir(s.divergedDir(3), 0o700))

	if s.advertisedCount(t) != 0 {
		t.Fatal("the storage was read again")
	}

	listing := s.Diverged.lastEmpty.Load()
	listing.began = listing.began.Add(-advertisedMaxAge)
	if s.advertisedCount(t) != 1 {
		t.Error("the storage is not read when the listing is old")
	}
}

func TestNewDivergedDisksAreAdvertisedAtOnce(t *testing.T) {
	request := records.OpenReplicaRequest{Epoch: 4, Disks: diskSizes(8*kib, 16*kib)}
	t.Run("of a former owner", func(t *testing.T) {
		s := newFormerOwner(t)
		s.removeAllDiverged(t)
		s.advertisedCount(t)

		_, err := s.prepare(t.Context(), "b", request)
		must(t, err)
		if n := s.advertisedCount(t); n != 1 {
			t.Errorf("%d are advertised", n)
		}
	})

	t.Run("of a replica", func(t *testing.T) {
		s := newWithReplica(t)
		s.removeAllDiverged(t)
		s.advertisedCount(t)

		request.Alteration = ledger.FirstAlteration
		must(t, s.retainBeforeAlteration(request))
		if n := s.advertisedCount(t); n != 1 {
			t.Errorf("%d are advertised", n)
		}
	})
}
