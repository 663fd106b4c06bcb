package dr

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/guest"
	"vmctl/node/offsite"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/replication/ledger"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/guests"
	"vmctl/snapshot"
	"vmctl/store/bubbletest"
	"vmctl/vm/specs"
)

func TestRemovalOfAFormerGuestLeavesEdits(t *testing.T) {
	for _, c := range []struct{ isEdited, isOpen, isForced, isRecovered, failsOnce, isLeft bool }{
		{},
		{isOpen: true, isLeft: true},
		{isEdited: true, isLeft: true},
		{isEdited: true, isRecovered: true, isLeft: true},
		{isEdited: true, failsOnce: true, isLeft: true},
		{isEdited: true, isForced: true},
		{isEdited: true, isForced: true, isRecovered: true},
	} {
		inAnHour := time.Now().Add(time.Hour)
		bubbletest.Test(t, func(t *testing.T) {
			time.Sleep(time.Until(inAnHour)) // files have real times, and get a token only once those are past
			s := newShop(agenttest.New(t))
			g, d := s.Guests.Get(s.id), specs.Disk{Name: "root", Format: specs.FormatRaw, Size: specs.MiB}
			s.Must(g.UpdateOwnedRecord(func(r *records.Guest) { r.Spec.Disks = []specs.Disk{d} }))
			path := g.DiskFile(d).Path
			s.Must(errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte("kept"), 0o600)))
			kept := offsite.Fingerprint{Files: []string{g.DiskFileChangeToken(d)}}
			s.Must(storeClaim(s.dr, s.id, offsite.Claim{Tenure: offsite.Tenure{Generation: 2}, Site: "hq", WasHeld: true, Kept: kept}))
			if c.isEdited {
				s.Must(os.WriteFile(path, []byte("edited"), 0o600))
			}
			file, err := os.Open(path)
			s.Must(err)
			defer file.Close()
			if c.isOpen { // QEMU's lock for the permission to write
				s.Must(unix.FcntlFlock(file.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_RDLCK, Start: 101, Len: 1}))
			}
			aside := filepath.Join(s.StateDir, "removed")
			if c.failsOnce {
				s.Must(os.WriteFile(aside, nil, 0o600))
			}
			if c.isRecovered {
				recoverers := guest.NewRecoverers()
				guests.AddRecoverers(recoverers, s.Editor, s.Remover)
				_, err := recoverers.Recover(t.Context(), g, operation.Record{Kind: operation.Remove, Force: c.isForced})
				s.Must(err)
			} else {
				s.Must(s.Remover.Remove(t.Context(), s.id, c.isForced))
			}
			if c.failsOnce {
				s.Must(os.Remove(aside))
				s.Restart()
			}
			original, err := file.Stat()
			s.Must(err)
			// A copy would take long, and miss later writes.
			if left, err := os.Stat(filepath.Join(aside, "till-root.raw")); (err == nil) != c.isLeft || c.isLeft && !os.SameFile(left, original) {
				t.Errorf("%+v: the removal has left %v: %v", c, left, err)
			}
		})
	}
}

// localAgent removes guests without a detour through the API.
type localAgent struct {
	Agent
	remover *guests.Remover
}

func (a localAgent) Remove(ctx context.Context, name string, force bool) error {
	return a.remover.Remove(ctx, name, force)
}

// makeFormer gives the guest to hq, with disks that have not changed since.
func (s shop) makeFormer() standing {
	s.dr.Agent = localAgent{remover: s.Remover}
	kept := offsite.Fingerprint{Node: s.Node, Digest: "known"}
	s.Must(storeClaim(s.dr, s.id, offsite.Claim{Tenure: offsite.Tenure{Generation: 2}, Site: "hq", WasHeld: true, Kept: kept}))
	st, err := s.dr.claims.standingOf(s.id)
	s.Must(err)
	return st
}

func (s shop) checkRunnable(st standing) error {
	var point snapshot.Snapshot
	point.VM, point.Spec = s.id, st.guest.Spec()
	return s.dr.checkUnopposed(candidate{standing: st, point: offsite.Point{Snapshot: point}}, "")
}

func (s shop) wantFormerKept(st standing, code api.Code, says string) {
	s.T.Helper()
	s.WantRefusal(s.checkRunnable(st), code, says)
	s.WantRefusal(s.dr.workerOf(s.id).removeFormer(s.T.Context(), st), code, says)
}

func TestDivergedDisksKeepAFormerGuest(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		st, dir := s.makeFormer(), filepath.Join(s.Layout(s.id).State, "kept-epoch-7")
		s.Must(os.Mkdir(dir, 0o700))
		s.wantFormerKept(st, api.Unsafe, "--rm 7")
		s.Must(os.WriteFile(filepath.Join(dir, ".whole"), nil, 0o600))
		s.Must(s.checkRunnable(st))
		s.Must(s.dr.workerOf(s.id).removeFormer(t.Context(), st))
		if logged := s.Logged("kept-removed"); len(logged) != 1 || !strings.Contains(logged[0], "epoch 7, on node a") {
			t.Errorf("the removal of complete diverged disks has recorded %q", logged)
		}
	})
}

func TestDivergedDisksDelayATakeover(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.claim(3, offsite.Known, true)
		st, err := s.dr.claims.standingOf(s.id)
		dir := filepath.Join(s.Layout(s.id).State, "kept-epoch-7")
		s.Must(errors.Join(err, os.Mkdir(dir, 0o700)))
		s.wantFormerKept(st, api.Unsafe, "--rm 7")
		s.Must(os.WriteFile(filepath.Join(dir, ".whole"), nil, 0o600))
		s.Must(s.checkRunnable(st))
	})
}

func TestOtherNodeKeepsAFormerGuest(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		s := newShop(n)
		st := s.makeFormer()
		announce := func(list ...records.DivergedDisks) {
			s.MergeFromPeer(cluster.SyncMessage{Diverged: map[string][]records.DivergedDisks{s.id: list}})
		}
		for _, d := range []records.DivergedDisks{
			{Epoch: 7},
			{Epoch: 8, ReplicaComplete: true, OwnerAltered: true},
			{Epoch: ledger.FirstAlteration},
		} {
			announce(d)
			s.wantFormerKept(st, api.Unsafe, fmt.Sprint("--rm ", d.Epoch))
		}
		announce()
		s.LosePeer()
		s.wantFormerKept(st, api.Unreachable, "node b must answer")
	})
}

func TestHintsWarnThatForceDiscardsEdits(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		s := newShop(n)
		s.claim(1, offsite.Held, true)
		s.dr.clearances.permit(s.id)
		s.Must(s.Do("till", api.Start))
		err := s.Remover.Remove(t.Context(), s.id, false)
		if s.WantRefusal(err, api.Conflict, "give --force"); strings.Contains(api.AsError(err).Hint, "discards") {
			t.Errorf("a guest of this site gets the hint %q", api.AsError(err).Hint)
		}
		s.makeFormer()
		s.WantRefusal(s.Remover.Remove(t.Context(), s.id, false), api.Conflict, "--force also discards")
		s.LosePeer()
		s.WantRefusal(s.Remover.Remove(t.Context(), s.id, false), api.Unreachable, "--force also discards")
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
