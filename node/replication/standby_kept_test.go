package replication

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/run"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/store"
)

// testSecondary is a Secondary together with its test guest.
type standbySide struct {
	*StandbySide
	test *statetest.Guest
}

func (s *standbySide) place() records.Place { return s.guest.Now().Place }

// put modifies the record of the local files, to simulate what a previous agent left behind.
func (s *standbySide) put(change func(*records.Place)) {
	s.guest.Change(func(s *state.State) { change(&s.Place) })
}

// newTestSecondary returns a secondary that has diverged disks of the epochs 3, 9 and 10.
func keeper(t *testing.T, owner ha.NodeID) *standbySide {
	t.Helper()
	g := statetest.New(t, owner)
	host := &StandbyHost{
		Runner:  &run.Runner{Core: &statetest.Core{}, Journal: g.Desk.Journal, Log: slog.New(slog.DiscardHandler)},
		Journal: g.Desk.Journal, RAMDir: t.TempDir(), Soon: func() {}, Silent: func() time.Time { return time.Time{} },
		Heard: func() time.Time { return time.Time{} }, Room: func(*state.Guest) int64 { return 1 << 40 },
	}
	s := &standbySide{StandbyNew(host, g.Guest), g}
	for _, epoch := range []int{9, 10, 3} { // numeric order differs from name order
		path := filepath.Join(g.Layout.State, fmt.Sprintf("%s%d", keptPrefix, epoch))
		if err := os.MkdirAll(path, 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(path, "d0.raw"), []byte(strings.Repeat("x", 1<<20)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, other := range []string{"disks", keptPrefix + "x", keptPrefix + "2" + goneSuffix} {
		if err := os.MkdirAll(filepath.Join(g.Layout.State, other), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func (s *standbySide) keptEpochs(t *testing.T) (epochs []uint64) {
	t.Helper()
	list, err := s.Kept()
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

func TestKeptPolicy(t *testing.T) {
	const day = 24 * time.Hour
	now := time.Unix(1e9, 0)
	ages := []time.Duration{time.Hour, 3 * day, 8 * day, 30 * day, 60 * day}
	var list []records.Kept // newest first
	for i, age := range ages {
		list = append(list, records.Kept{Epoch: uint64(10 - i), Since: now.Add(-age)})
	}
	for _, c := range []struct {
		policy KeptPolicy
		want   string // epochs that may be pruned
	}{
		{KeptPolicy{Newest: 2, Least: 7 * day}, "[8 7 6]"}, {KeptPolicy{Newest: 4, Least: 7 * day}, "[6]"}, {KeptPolicy{Newest: 0, Least: 7 * day}, "[8 7 6]"},
		{KeptPolicy{Newest: 0, Least: time.Minute}, "[10 9 8 7 6]"}, {KeptPolicy{Newest: 2, Least: 31 * day}, "[6]"},
		{KeptPolicy{Newest: -1, Least: 7 * day}, "[]"}, {KeptPolicy{Newest: -1, Least: time.Minute}, "[]"},
	} {
		got := []uint64{}
		for _, k := range c.policy.removable(list, nil, now) {
			got = append(got, k.Epoch)
		}
		if said := fmt.Sprint(got); said != c.want {
			t.Errorf("%+v: %v; want %s", c.policy, said, c.want)
		}
	}
}

// TestDivergedPolicyAfterRepeatedFailovers checks that five failovers back and forth leave two
// copies in total, plus the one with unreplicated writes.
func TestKeptOfABadQuarterOfAnHour(t *testing.T) {
	now := time.Unix(1e9, 0)
	here, there := []records.Kept{}, []records.Kept{}
	for epoch := uint64(1); epoch <= 5; epoch++ {
		k := records.Kept{Epoch: epoch, Since: now.Add(time.Duration(epoch) * time.Minute), Whole: epoch != 1}
		if epoch%2 == 1 {
			here = append(here, k)
		} else {
			there = append(there, k)
		}
	}
	for _, c := range []struct {
		any  bool
		want string
	}{{false, "[3] [2]"}, {true, "[] []"}} {
		policy := KeptPolicy{Newest: 2, Least: 7 * 24 * time.Hour, Any: c.any}
		epochs := func(list []records.Kept) string {
			all := []uint64{}
			for _, k := range list {
				all = append(all, k.Epoch)
			}
			return fmt.Sprint(all)
		}
		now := now.Add(15 * time.Minute)
		if got := epochs(policy.removable(here, there, now)) + " " + epochs(policy.removable(there, here, now)); got != c.want {
			t.Errorf("%+v: %s may go, want %s", policy, got, c.want)
		}
	}
}

// TestPruneDiverged checks that nothing is pruned until the replica is in sync, that each removal
// is logged, and that an interrupted removal is completed.
func TestPrune(t *testing.T) {
	s := keeper(t, "a")
	d, whole, not := s.test.Desk, func() bool { return true }, func() bool { return false }
	s.Prune(KeptPolicy{Newest: 1}, nil, not)
	if got := s.keptEpochs(t); !slices.Equal(got, []uint64{10, 9, 3}) {
		t.Errorf("without a whole replica kept are %v", got)
	}
	s.Prune(KeptPolicy{Newest: 1, Least: time.Hour}, nil, whole)
	if got := s.keptEpochs(t); len(got) != 3 || len(d.Told) != 0 {
		t.Errorf("young ones: kept are %v, told %q", got, d.Told)
	}
	s.Prune(KeptPolicy{Newest: 1}, nil, whole)
	if got := s.keptEpochs(t); !slices.Equal(got, []uint64{10}) {
		t.Errorf("kept are %v", got)
	}
	d.Want(t, "removal", nil, []string{"web/kept-removed", "web/kept-removed"})
	page, err := d.Journal.After(0)
	if err != nil || len(page) != 2 || !strings.Contains(page[0].Message, "epoch 9") || !strings.Contains(page[0].Message, keptPrefix+"9") || !strings.Contains(page[0].Message, "1 MiB") {
		t.Errorf("%+v, %v", page, err)
	}
	s.SweepKept()
	if _, err := os.Stat(filepath.Join(s.guest.Layout.State, keptPrefix+"2"+goneSuffix)); !os.IsNotExist(err) {
		t.Errorf("a removal that was begun: %v", err)
	}
	if _, err := os.Stat(filepath.Join(s.guest.Layout.State, "disks")); err != nil {
		t.Errorf("the guest's own disks: %v", err)
	}
}

// TestDivergedDisksRecordReplicaState checks that a former owner's disks are marked as in sync only
// according to what the lease core knew at the end of their own epoch.
func TestKeptSaysWhetherTheReplicaWasComplete(t *testing.T) {
	s := keeper(t, "b")
	for _, c := range []struct {
		epoch uint64
		end   records.End
		want  bool
	}{
		{20, records.End{Epoch: 20, Whole: true}, true},
		{21, records.End{Epoch: 21}, false},
		{22, records.End{Epoch: 20, Whole: true}, false},
	} {
		err := s.test.Host.DB.Update(func(tx *store.Tx) error {
			_, err := records.Ends.Put(tx, statetest.ID, c.end)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		if err := os.MkdirAll(s.guest.Layout.Disks(), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := s.makeRoom(records.Place{Epoch: c.epoch}, records.OpenRequest{}, false, nil); err != nil {
			t.Fatal(err)
		}
		list, err := s.Kept()
		if err != nil || list[0].Epoch != c.epoch || list[0].Whole != c.want {
			t.Errorf("epoch %d, %+v: %+v, %v", c.epoch, c.end, list, err)
		}
	}
}
