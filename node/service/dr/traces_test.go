package dr

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/store/releasetest"
	"vmctl/vm/specs"
)

func (s shop) expectDoubtAfterRecall() {
	s.T.Helper()
	_, err := s.dr.Recall(s.T.Context(), s.id, "till")
	s.Must(err)
	s.WantRefusal(s.dr.Confirm(s.T.Context(), s.id), api.Unsafe, "has not confirmed")
}

func TestReceivedPointsAreATrace(t *testing.T) {
	dirs := map[string]string{"dr": releasetest.V040.Path(t, "hq/dr")}
	hq := withEmptyDatabase(t, "", dirs)
	hq.acceptLeeds(api.DRAcceptOptions{})
	till, err := hq.dr.find("till", "")
	hq.Must(err)

	hq = withEmptyDatabase(t, till.id, dirs)
	hq.expectDoubtAfterRecall()
	if hq.dr.hasTraces(t.Context(), tillWithCPUs(1).UUID) {
		t.Error("the points of one guest hold up another")
	}
}

func TestKeptSnapshotIsATrace(t *testing.T) {
	host := snapshotstest.NewHost(t)
	snap := host.Snapshot("till", "diverged-2", []byte("data"), func(r *snapshot.Record) { r.VM = tillWithCPUs(1).UUID })
	s := withEmptyDatabase(t, snap.VM, nil)
	s.dr.Snapshots.Local = host.Local
	s.expectDoubtAfterRecall()
}

// A power cut between a takeover's creation of the guest and its first claim file leaves the same.
func TestStreamFromAPointIsATrace(t *testing.T) {
	s := withEmptyDatabase(t, tillWithCPUs(1).UUID, nil)
	dir := guestDir(s.dr.StateDir, s.id)
	s.Must(os.MkdirAll(dir, 0o700))
	label := records.GuestMetadataFile{UUID: s.id, Spec: tillWithCPUs(1), InstantRestore: &records.InstantRestore{Target: storeName("leeds")}}
	label.MarksReplication = true
	s.Must(label.Write(dir))
	s.expectDoubtAfterRecall()
}

func TestFailedLookupOfAClaimHoldsUpNoOtherGuest(t *testing.T) {
	withShop(t, func(_ *testing.T, s shop) {
		id := s.MustCreate(agenttest.Spec("print", specs.ProtectNone))
		s.Must(os.Symlink(claimFileName, filepath.Join(guestDir(s.dr.StateDir, id), claimFileName))) // every access fails with ELOOP
		s.Must(s.Do("print", api.Start))
	})
}

// The file is replaced atomically after the database's write, so a power cut leaves that of any earlier step.
func TestClaimFileOfEveryStepHoldsTheGuest(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		for _, step := range []struct {
			generation uint64
			stage      offsite.Stage
		}{{1, offsite.Held}, {2, offsite.Known}, {2, offsite.Released}, {3, offsite.Known}, {3, offsite.Cleared}, {3, offsite.Held}} {
			s.claim(step.generation, step.stage, true)
			after := s.loseDatabase("guests")
			after.registerTill()
			after.WantRefusal(after.dr.Confirm(t.Context(), s.id), api.Unsafe, "site hq")
		}
	})
}

// A migration and a new replica create the guest's directory on a node that has had only its records.
func TestClaimFollowsTheDisksToAnotherNode(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		s := newShop(n)
		s.id = n.AddPeerGuest(agenttest.Spec("db", specs.ProtectRestart))
		s.claim(1, offsite.Held, true)
		dir := guestDir(s.dr.StateDir, s.id)

		start := func() { s.Must(s.dr.Confirm(t.Context(), s.id)) }
		for name, arrive := range map[string]func(){"replica": s.dr.keepSidecars, "migration": start} {
			s.Must(os.RemoveAll(dir))
			s.Must(os.MkdirAll(dir, 0o700))
			arrive()

			file, err := readSidecar[claimFile](filepath.Join(dir, claimFileName))
			if err != nil || !file.Claim.IsHeld() {
				t.Errorf("%s: the claim is %+v: %v", name, file.Claim, err)
			}
		}
	})
}

func TestGuestOfAnOlderReleaseWaitsWithoutATrace(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s = s.loseDatabase("guests")
		label, err := records.ReadGuestMetadataFile(guestDir(s.dr.StateDir, s.id))
		s.Must(err)
		label.MarksReplication = false
		s.Must(label.Write(guestDir(s.dr.StateDir, s.id)))

		s.registerTill()
		s.WantRefusal(s.dr.Confirm(t.Context(), s.id), api.Unsafe, "--confirm-not-promoted")
		s.Must(s.dr.ConfirmNotPromoted(t.Context(), "till"))
		s.Must(s.dr.Confirm(t.Context(), s.id))
	})
}
