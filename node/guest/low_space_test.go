package guest

import (
	"testing"

	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/vm/specs"
)

func TestOnlyMuchMoreRoomIsWorthAMigration(t *testing.T) {
	for _, test := range []struct {
		ourGiB, theirGiB int64
		moves            bool
	}{{4, 100, true}, {6, 100, false}, {4, 19, false}, {0, 100, false}} {
		ours := pool.Status{Total: 1 << 40, Free: test.ourGiB << 30}
		theirs := pool.Status{Total: 1 << 40, Free: test.theirGiB << 30}
		if (isNearlyFull(ours) && hasMuchMoreRoom(theirs, ours)) != test.moves || hasMuchMoreRoom(pool.Status{}, ours) {
			t.Errorf("wrong decision for %+v", test)
		}
	}
}

func TestOnlyGrowingDisksHoldAFailback(t *testing.T) {
	g := newTestGuest(t, "a")
	pools, err := pool.Open(g.host.DB, "a", g.host.StateDir, func(string) {})
	if err != nil {
		t.Fatal(err)
	}

	full := pool.Status{Name: specs.LocalPool, Default: true, Total: 1 << 40, Free: 6 << 30} // barely enough to stay
	pools.Refresh(t.Context())[0].Free = 1 << 40                                             // whatever the test's own drive has left
	g.Space.pools = pools
	g.host.Peers.(*statetest.FakePeers).Advertised.Pools = pool.Statuses{full}

	for _, d := range []specs.Disk{{Name: "thin"}, {Name: "thick", Preallocate: true}, {Name: "flash", Bus: specs.BusFirmware}} {
		err = g.UpdateRecord(func(r *records.Guest) { r.Spec.Disks = []specs.Disk{d} })
		if err != nil {
			t.Fatal(err)
		}

		err = g.Space.checkKeepsRoomOn("b")
		if (err != nil) != (d.Name == "thin") {
			t.Errorf("disk %s: %v", d.Name, err)
		}
	}
}
