package balance

import (
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/admission"
	"vmctl/node/api"
	"vmctl/node/events/eventstest"
	"vmctl/node/records"
	"vmctl/node/service/servicetest"
	"vmctl/vm/specs"
)

func TestImmovableReason(t *testing.T) {
	type facts struct {
		v    api.VM
		spec specs.Spec
		used api.GuestUsage
	}
	for why, change := range map[string]func(*facts){
		"pinned":                         func(f *facts) { f.spec.Recovery.Pinned = true },
		"paused":                         func(f *facts) { f.v.State = "paused" },
		"another operation":              func(f *facts) { f.used.Busy = true },
		"being copied":                   func(f *facts) { f.v.Arriving = &api.PostCopyProgress{} },
		"replica is not":                 func(f *facts) { f.v.Protection.Level = specs.ProtectResume },
		"tied to its host":               func(f *facts) { f.spec.NICs = []specs.NIC{{Type: specs.NICUser}} },
		"user-supplied file on its host": func(f *facts) { f.spec.Disks = []specs.Disk{{Path: "/dev/sdb"}} },
		"b alone could not":              func(*facts) {}, // b's capacity is unknown
	} {
		f := facts{v: api.VM{Name: "web", State: "running", Protection: api.Protection{Level: specs.ProtectNone}}}
		change(&f)
		if got := immovableReason(f.v, f.spec, f.used, admission.Cluster{}, "b"); !strings.Contains(got, why) {
			t.Errorf("%q, want %q", got, why)
		}
	}
}

// TestLastSeenOnPeer checks that a manual migration or a failover counts like a migration by the
// balancer.
func TestLastSeenOnPeer(t *testing.T) {
	var past []api.LoadPoint
	for i, node := range []string{"b", "b", "a", "a"} {
		guests := []api.GuestLoad{{VM: "web", Node: node}, {VM: "db", Node: "b"}}
		past = append(past, api.LoadPoint{Time: api.Time{Time: time.Unix(int64(i+1), 0)}, Load: api.Load{Guests: guests}})
	}
	for tried, want := range map[int64]int64{0: 2, 3: 3, time.Now().AddDate(8, 0, 0).Unix(): 2} {
		if got := lastSeenElsewhere(api.VM{Name: "web", Owner: "a"}, time.Unix(tried, 0), past); got.Unix() != want {
			t.Errorf("last attempt at %d: got %d, want %d", tried, got.Unix(), want)
		}
	}
}

func TestBalancingNamesTheSilentPeer(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	base, _ := servicetest.PairBase(t, eventstest.NewFixture(t, db))
	b, pair := &Balancer{Base: base}, api.Status{Cluster: &api.Cluster{Members: make([]api.Member, 2)}}
	if reason := b.blockedReason(pair); reason != "node b does not answer" {
		t.Errorf("the reason is %q", reason)
	}
}

func TestUpgradeHoldsBalancing(t *testing.T) {
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	base, _ := servicetest.PairBase(t, eventstest.NewFixture(t, db))
	b := &Balancer{Base: base, db: db}
	if err := sharedSettings[bool](b, records.KindBalance).Set("auto", new(true)); err != nil {
		t.Fatal(err)
	}
	if b.Guests.HoldPlacement("the hosts' systems are being upgraded"); b.mayMigrate() {
		t.Error("a guest may move to a host with another QEMU")
	}
	if b.Guests.HoldPlacement(""); !b.mayMigrate() {
		t.Error("balancing does not resume after the upgrade")
	}
}
