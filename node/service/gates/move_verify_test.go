package gates_test

import (
	"errors"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// makeVerificationDue has host a learn that the replica has crashed. With isEdited, its own disks may have an edit too.
func makeVerificationDue(isEdited bool) func(*agenttest.Site) movingGuest {
	return func(s *agenttest.Site) movingGuest {
		id := withObstacle(func(*agenttest.Site, string) {})(s)
		markUnverified(s, string(id), isEdited)
		return id
	}
}

// markUnverified cannot take the ledger's lock, so it waits until every task of the agent is blocked.
func markUnverified(s *agenttest.Site, id string, mayBeEdited bool) {
	ledger := s.A.Guests.Get(id).Ledger()
	synctest.Wait()
	ledger.Unverified = true
	ledger.MayBeEdited = mayBeEdited
	if !ledger.NeedsReplicaVerification() { // its lock publishes the change
		s.T.Fatal("no verification is due")
	}
}

func wantVerifiedOnB(s *agenttest.Site, id movingGuest, outcome error) {
	wantOwner("b")(s, id, outcome)
	if s.A.Guests.Get(string(id)).Ledger().NeedsReplicaVerification() {
		s.T.Error("the guest has moved to an unverified replica")
	}
}

func TestMoveWaitsForAVerification(t *testing.T) {
	for command, canWait := range map[string]bool{
		"vmctl migrate web": true, "vmctl node maintenance on": true, "vmctl migrate web --force": false, "vmctl node shutdown": false,
	} {
		move := way[movingGuest]{take: typeOnA[movingGuest](command)}
		afterCrash := guard[movingGuest]{arrange: makeVerificationDue(false), judge: wantOwner("b")}
		if canWait {
			afterCrash.judge = wantVerifiedOnB
		}
		afterEdit := guard[movingGuest]{arrange: makeVerificationDue(true), judge: wantVerifiedOnB}

		t.Run(command+"/after a crash", func(t *testing.T) { afterCrash.runAgainst(t, move) })
		t.Run(command+"/device may be edited", func(t *testing.T) { afterEdit.runAgainst(t, move) })
	}
}

func TestStoppedGuestMovesWithAnUnnoticedEdit(t *testing.T) {
	for _, command := range []string{"vmctl migrate web", "vmctl node maintenance on"} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			spec := agenttest.Spec("web", specs.ProtectRestart)
			spec.Disks = []specs.Disk{{Name: "d0", Size: specs.MiB, Format: specs.FormatRaw}}
			id := s.A.MustCreate(spec)
			time.Sleep(time.Minute)

			const edit = "an edit"
			editUnnoticed(s, id, edit)

			clitest.MustRun(s.A, command)
			g := s.B.Guests.Get(id)
			content, err := os.ReadFile(g.DiskFile(g.Spec().Disks[0]).Path)
			s.Must(err)
			if !g.IsOwner() || !strings.HasPrefix(string(content), edit) {
				t.Errorf("%s: host %s owns the guest, and the disk on host b begins with %q", command, g.OwnerName(), content[:len(edit)])
			}
		})
	}
}

func TestForcedMoveOfAStoppedGuestSkipsTheVerification(t *testing.T) {
	for _, mayBeEdited := range []bool{false, true} {
		agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
			spec := agenttest.Spec("web", specs.ProtectRestart)
			spec.Disks = []specs.Disk{{Name: "d0", Size: specs.MiB, Format: specs.FormatRaw}}
			id := s.A.MustCreate(spec)
			time.Sleep(time.Minute)

			const edit = "an edit"
			editUnnoticed(s, id, edit)
			markUnverified(s, id, mayBeEdited)

			clitest.MustRun(s.A, "vmctl migrate web --force")
			g := s.B.Guests.Get(id)
			content, err := os.ReadFile(g.DiskFile(g.Spec().Disks[0]).Path)
			s.Must(err)

			wasVerified := strings.HasPrefix(string(content), edit)
			if !g.IsOwner() || wasVerified != mayBeEdited {
				t.Errorf("may be edited: %t; host %s owns the guest; the replica was verified: %t", mayBeEdited, g.OwnerName(), wasVerified)
			}
		})
	}
}

// editUnnoticed changes the disk d0 on host a so that only a verification finds it, and makes one due.
func editUnnoticed(s *agenttest.Site, id, edit string) {
	g := s.A.Guests.Get(id)
	image, err := os.OpenFile(g.DiskFile(g.Spec().Disks[0]).Path, os.O_WRONLY, 0)
	s.Must(err)
	_, err = image.WriteString(edit)
	s.Must(errors.Join(err, image.Close(), g.Ledger().UpdateImageFingerprint("d0")))
	markUnverified(s, id, g.Ledger().MayHaveUnnoticedEdit())
}

func TestRefusalSaysWhyTheReplicaCannotBeVerified(t *testing.T) {
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		id := makeVerificationDue(false)(s)
		const reason = "no space left on device"
		g := s.A.Guests.Get(string(id))
		g.SetReplicationPhaseOutdated(reason)

		err := clitest.Run(s.A, "vmctl migrate web").Err()
		if err == nil || !strings.Contains(err.Error(), "verified first: it is outdated ("+reason+")") {
			t.Errorf("got %v, want a refusal with the reason %q", err, reason)
		}
	})
}
