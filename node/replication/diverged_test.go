package replication

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/store"
	"vmctl/store/bubbletest"
)

// testSecondary is a Secondary together with its test guest.
type testSecondary struct {
	*Secondary
	test *statetest.Guest
}

func (s *testSecondary) local() records.LocalState { return s.guest.State().LocalState() }

// put modifies the record of the local files, to simulate what a previous agent left behind.
func (s *testSecondary) put(change func(*records.LocalState)) {
	statetest.SetState(s.guest, func(s *statetest.StateFields) { change(&s.Local) })
}

// newTestSecondary returns a secondary that has diverged disks of the epochs 3, 9 and 10.
func newTestSecondary(t *testing.T, owner ha.NodeID) *testSecondary {
	t.Helper()
	g := statetest.NewGuest(t, owner)
	s := &testSecondary{NewSecondary(newTestService(g, t.TempDir()), g.Guest), g}
	for _, epoch := range []int{9, 10, 3} { // numeric order differs from name order
		path := filepath.Join(g.Layout.State, fmt.Sprintf("%s%d", divergedDirPrefix, epoch))
		if err := os.MkdirAll(path, 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(path, "d0.raw"), []byte(strings.Repeat("x", 1<<20)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, other := range []string{"disks", divergedDirPrefix + "x", divergedDirPrefix + "2" + removedSuffix} {
		if err := os.MkdirAll(filepath.Join(g.Layout.State, other), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func (s *testSecondary) divergedEpochs(t *testing.T) (epochs []uint64) {
	t.Helper()
	list, err := s.Diverged.List()
	if err != nil {
		t.Fatal(err)
	}
	for _, k := range list {
		epochs = append(epochs, k.Epoch)
		if k.Bytes < 1<<20 || time.Since(k.Since) > time.Hour {
			t.Errorf("%+v", k)
		}
	}
	return epochs
}

func TestDivergedPolicy(t *testing.T) {
	const day = 24 * time.Hour
	ages := map[uint64]time.Duration{10: time.Hour, 9: 3 * day, 8: 8 * day, 7: 30 * day, 6: 60 * day}
	list := []records.DivergedDisks{{Epoch: 10}, {Epoch: 9}, {Epoch: 8}, {Epoch: 7, ReplicaComplete: true}, {Epoch: 6}}
	for _, c := range []struct {
		policy DivergedDiskRetentionPolicy
		want   string // epochs that may be pruned
	}{
		{DivergedDiskRetentionPolicy{KeepNewest: 2, MinAge: 7 * day}, "[8 7 6]"},
		{DivergedDiskRetentionPolicy{KeepNewest: 4, MinAge: 7 * day}, "[6]"},
		{DivergedDiskRetentionPolicy{KeepNewest: 0, MinAge: 7 * day}, "[8 7 6]"},
		{DivergedDiskRetentionPolicy{KeepNewest: 0, MinAge: time.Minute}, "[10 9 8 7 6]"},
		{DivergedDiskRetentionPolicy{KeepNewest: 2, MinAge: 31 * day}, "[6]"},
		{DivergedDiskRetentionPolicy{KeepNewest: -1, MinAge: 7 * day}, "[]"}, {DivergedDiskRetentionPolicy{KeepNewest: -1, MinAge: time.Minute}, "[]"},
		{DivergedDiskRetentionPolicy{KeepNewest: 2}, "[7]"}, // without kept-for, the only copy of acknowledged writes stays at any age
	} {
		got := []uint64{}
		for _, k := range c.policy.removable(list, nil, ages) {
			got = append(got, k.Epoch)
		}
		if text := fmt.Sprint(got); text != c.want {
			t.Errorf("%+v: %v; want %s", c.policy, text, c.want)
		}
	}
}

// TestDivergedPolicyAfterRepeatedFailovers checks that five failovers back and forth leave two
// copies in total, plus the one with unreplicated writes.
func TestDivergedPolicyAfterRepeatedFailovers(t *testing.T) {
	local, onPeer := []records.DivergedDisks{}, []records.DivergedDisks{}
	for epoch := uint64(1); epoch <= 5; epoch++ {
		k := records.DivergedDisks{Epoch: epoch, ReplicaComplete: epoch != 1}
		if epoch%2 == 1 {
			local = append(local, k)
		} else {
			onPeer = append(onPeer, k)
		}
	}
	for _, c := range []struct {
		minAge time.Duration
		want   string
	}{{0, "[3] [2]"}, {time.Hour, "[] []"}} {
		policy := DivergedDiskRetentionPolicy{KeepNewest: 2, MinAge: c.minAge}
		epochs := func(list []records.DivergedDisks) string {
			all := []uint64{}
			for _, k := range list {
				all = append(all, k.Epoch)
			}
			return fmt.Sprint(all)
		}
		if got := epochs(policy.removable(local, onPeer, nil)) + " " + epochs(policy.removable(onPeer, local, nil)); got != c.want {
			t.Errorf("%+v: removable epochs %s, want %s", policy, got, c.want)
		}
	}
}

// TestPruneDiverged checks that nothing is pruned until the replica is in sync, that each removal
// is logged, and that an interrupted removal is completed.
func TestPruneDiverged(t *testing.T) {
	s := newTestSecondary(t, "a")
	d, inSync, outdated := s.test.EventFixture, func() bool { return true }, func() bool { return false }
	for _, epoch := range s.divergedEpochs(t) {
		if err := os.WriteFile(filepath.Join(s.divergedDir(epoch), inSyncMarker), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	s.Diverged.Prune(DivergedDiskRetentionPolicy{KeepNewest: 1}, nil, outdated)
	if got := s.divergedEpochs(t); !slices.Equal(got, []uint64{10, 9, 3}) {
		t.Errorf("without an in-sync replica, retained epochs %v", got)
	}
	s.Diverged.Prune(DivergedDiskRetentionPolicy{KeepNewest: 1, MinAge: time.Hour}, nil, inSync)
	if got := s.divergedEpochs(t); len(got) != 3 || len(d.Notified) != 0 {
		t.Errorf("below the minimum age: retained epochs %v, notified %q", got, d.Notified)
	}
	s.Diverged.Prune(DivergedDiskRetentionPolicy{KeepNewest: 1}, nil, inSync)
	if got := s.divergedEpochs(t); !slices.Equal(got, []uint64{10}) {
		t.Errorf("retained epochs %v", got)
	}
	d.WantAlarmsAndNotifications(t, "removal", nil, []string{"web/kept-removed", "web/kept-removed"})
	page, err := d.Journal.EventsAfter(0)
	if err != nil || len(page) != 2 || !strings.Contains(page[0].Message, "epoch 9") ||
		!strings.Contains(page[0].Message, divergedDirPrefix+"9") || !strings.Contains(page[0].Message, "1 MiB") {
		t.Errorf("%+v, %v", page, err)
	}
	s.Diverged.FinishRemovals()
	if _, err := os.Stat(filepath.Join(s.guest.Layout.State, divergedDirPrefix+"2"+removedSuffix)); !os.IsNotExist(err) {
		t.Errorf("an interrupted removal was not finished: %v", err)
	}
	if _, err := os.Stat(filepath.Join(s.guest.Layout.State, "disks")); err != nil {
		t.Errorf("the guest's own disks are missing: %v", err)
	}
}

// TestDivergedDisksRecordReplicaState checks that a former owner's disks are marked as in sync only
// according to what the lease core knew at the end of their own epoch.
func TestDivergedDisksRecordReplicaState(t *testing.T) {
	s := newTestSecondary(t, "b")
	for _, c := range []struct {
		epoch uint64
		end   records.FailoverWriteLossRecord
		want  bool
	}{
		{20, records.FailoverWriteLossRecord{Epoch: 20, ReplicaComplete: true}, true},
		{21, records.FailoverWriteLossRecord{Epoch: 21}, false},
		{22, records.FailoverWriteLossRecord{Epoch: 20, ReplicaComplete: true}, false},
	} {
		err := s.test.Host.DB.Update(func(tx *store.Tx) error {
			_, err := records.FailoverWriteLossRecords.Put(tx, statetest.ID, c.end)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		if err := os.MkdirAll(s.guest.Layout.DisksDir(), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(s.guest.Layout.DisksDir(), "disk0.raw"), []byte("last writes"), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := s.clearForReplica(records.LocalState{Epoch: c.epoch}, records.OpenReplicaRequest{}, false, nil); err != nil {
			t.Fatal(err)
		}
		list, err := s.Diverged.List()
		if err != nil || list[0].Epoch != c.epoch || list[0].ReplicaComplete != c.want {
			t.Errorf("epoch %d, %+v: %+v, %v", c.epoch, c.end, list, err)
		}
	}
}

// TestAgeOfDivergedDisksIgnoresWallClock checks that disks that were set aside with the clock at the epoch are
// retained for the whole time, which is counted across restarts of the agent.
func TestAgeOfDivergedDisksIgnoresWallClock(t *testing.T) {
	path := t.TempDir() + "/" + divergedAgesFile
	bubbletest.Test(t, func(t *testing.T) {
		policy, list := DivergedDiskRetentionPolicy{MinAge: 150 * time.Minute}, []records.DivergedDisks{{Epoch: 3, Since: time.Unix(0, 0)}}
		var expired []int
		for range 3 {
			var ages retentionAges // a new agent
			for _, wait := range []time.Duration{0, time.Hour} {
				<-time.After(wait)
				if err := ages.advance(path, list); err != nil {
					t.Fatal(err)
				}
			}
			expired = append(expired, len(policy.removable(list, nil, ages.byEpoch)))
		}
		if !slices.Equal(expired, []int{0, 0, 1}) {
			t.Errorf("expired sets after one, two and three hours: %v", expired)
		}
	})
}

func TestDisksThatASwitchoverLeavesRaiseNoWarning(t *testing.T) {
	const epoch = 20
	s := newTestSecondary(t, "b")
	must(t, s.test.Host.DB.Update(func(tx *store.Tx) error {
		_, err := records.FailoverWriteLossRecords.Put(tx, statetest.ID, records.FailoverWriteLossRecord{Epoch: epoch, ReplicaComplete: true})
		return err
	}))
	must(t, s.guest.UpdateLocalState(func(local *records.LocalState) { local.SwitchoverEpoch = epoch }))
	must(t, s.guest.OverruleRecord(func(r *records.Guest) { r.AddTakeover(records.Takeover{Epoch: epoch, Kept: records.KeptAll}) }))
	must(t, os.MkdirAll(s.guest.Layout.DisksDir(), 0o700))
	must(t, os.WriteFile(filepath.Join(s.guest.Layout.DisksDir(), "disk0.qcow2"), []byte("data"), 0o600))

	must(t, s.clearForReplica(records.LocalState{Epoch: epoch}, records.OpenReplicaRequest{}, false, nil))
	list, err := s.Diverged.List()
	if err != nil || !list[0].Superseded {
		t.Fatalf("%+v, %v", list, err)
	}
	must(t, s.Diverged.Remove(list[0], "the replica is complete"))

	logged, err := s.host.Journal.EventsAfter(0)
	must(t, err)
	for _, event := range logged {
		if event.Severity != string(events.Info) {
			t.Errorf("%+v", event)
		}
	}
}
