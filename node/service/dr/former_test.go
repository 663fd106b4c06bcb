package dr

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/api"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/guests"
	"vmctl/snapshot"
	"vmctl/vm/specs"
)

func TestRemovalOfAFormerGuestLeavesEdits(t *testing.T) {
	for _, c := range []struct{ isEdited, isForced, isRecovered, failsOnce, isLeft bool }{
		{},
		{isEdited: true, isLeft: true},
		{isEdited: true, isRecovered: true, isLeft: true},
		{isEdited: true, failsOnce: true, isLeft: true},
		{isEdited: true, isForced: true},
		{isEdited: true, isForced: true, isRecovered: true},
	} {
		inAnHour := time.Now().Add(time.Hour)
		synctest.Test(t, func(t *testing.T) {
			time.Sleep(time.Until(inAnHour)) // files have real times, and get a token only once those are past
			s := newShop(agenttest.New(t, "a", "a:7440"))
			g, d := s.Guests.Get(s.id), specs.Disk{Name: "root", Format: specs.FormatRaw, Size: specs.MiB}
			s.Must(g.UpdateOwnedRecord(func(r *records.Guest) { r.Spec.Disks = []specs.Disk{d} }))
			path := g.DiskFile(d).Path
			s.Must(errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte("kept"), 0o600)))
			kept := offsite.Fingerprint{Files: []string{g.DiskFileChangeToken(d)}}
			s.Must(s.dr.storeClaim(s.id, offsite.Claim{Tenure: offsite.Tenure{Generation: 2}, Site: "hq", WasHeld: true, Kept: kept}))
			if c.isEdited {
				s.Must(os.WriteFile(path, []byte("edited"), 0o600))
			}
			aside := filepath.Join(s.StateDir, "removed")
			if c.failsOnce {
				s.Must(os.WriteFile(aside, nil, 0o600))
			}
			if c.isRecovered {
				recoverers := guest.Recoverers{OfGuest: map[operation.Kind]guest.Recoverer{}}
				guests.AddRecoverers(recoverers, s.Editor, s.Remover)
				_, err := recoverers.OfGuest[operation.Remove].Recover(t.Context(), g, operation.Record{Force: c.isForced})
				s.Must(err)
			} else {
				s.Must(s.Remover.Remove(t.Context(), s.id, c.isForced))
			}
			if c.failsOnce {
				s.Must(os.Remove(aside))
				s.ResumeCleanups()
			}
			if data, err := os.ReadFile(filepath.Join(aside, "till-root.raw")); (err == nil) != c.isLeft {
				t.Errorf("%+v: the removal has left %q: %v", c, data, err)
			}
		})
	}
}

func TestDivergedDisksKeepAFormerGuest(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(3, offsite.Known, true)
		st, err := s.dr.standingOf(s.id)
		dir := filepath.Join(s.Layout(s.id).State, "kept-epoch-7")
		s.Must(errors.Join(err, os.Mkdir(dir, 0o700)))
		var point snapshot.Snapshot
		point.VM, point.Spec = s.id, st.guest.Spec()
		s.WantRefusal(s.dr.checkRunnable(t.Context(), st, point, true), api.Unsafe, "--rm 7")
		s.WantRefusal(s.dr.workerOf(s.id).removeFormer(t.Context(), st), api.Unsafe, "--rm 7")
		s.Must(os.WriteFile(filepath.Join(dir, ".whole"), nil, 0o600))
		s.Must(s.dr.checkRunnable(t.Context(), st, point, true))
	})
}

func TestFormerGuestOnANewHostIsRead(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.AddPeerGuest(agenttest.Spec("db", specs.ProtectRestart)))
		for node, want := range map[string]bool{"a": false, "b": true} {
			if isAsKept(g, offsite.Fingerprint{Node: node, Digest: "known"}) != want {
				t.Errorf("a fingerprint from node %s counts on node b: %t", node, !want)
			}
		}
	})
}
