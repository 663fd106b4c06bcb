package snapshots

import (
	"os"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/store/needtest"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

func TestFitCountsTheMemoryOfAllGuests(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		fit := NewFitChecker(n.Base, nil, n.Hardware, n.Capacity)
		large := Arrival{Starts: true}
		large.Spec = agenttest.LargeSpec("db", specs.ProtectNone)

		n.Must(fit.Check(t.Context(), "promote", false, large))
		n.WantRefusal(fit.Check(t.Context(), "promote", false, large, large), api.Conflict, "--memory")
		n.Must(fit.Check(t.Context(), "promote", true, large, large))
	})
}

func TestFitCountsTheSpaceOfEveryPool(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	n := agenttest.New(t)
	n.InstallQEMUImg()
	dir := t.TempDir()
	pools, err := pool.Open(n.DB, n.Node, n.StateDir, func(string) {})
	n.Must(err)
	n.Must(pools.Add(t.Context(), "ssd", "dir:"+dir, pool.Options{}))

	var free specs.Size
	fit := NewFitChecker(n.Base, pools, n.Hardware, n.Capacity)
	fit.spaceOf = func(string) (int64, int64, error) { return int64(free), 1, nil }

	spec := agenttest.Spec("till", specs.ProtectNone)
	spec.Disks = []specs.Disk{{Name: "root", Size: specs.GiB}}
	created, err := n.Creator.Create(t.Context(), spec, false)
	n.Must(err)
	former := n.Guests.Get(created.UUID)
	point := Arrival{IsInstant: true, Replaces: former}
	point.Store, point.Snapshot = snapshotstest.NewHost(t).SnapshotOf(snapshot.Record{Spec: former.Spec(), RecoveryPoint: true})
	point.Disks[0].Size = int64(specs.GiB) // with 1 MiB of data, although the point states none
	check := func(arrivals ...Arrival) error { return fit.Check(t.Context(), "promote", false, arrivals...) }

	free = specs.MiB / 2
	n.WantRefusal(check(point), api.Unsafe, "pool local")
	path := former.DiskFile(former.Spec().Disks[0]).Path
	n.Must(os.WriteFile(path, snapshotstest.RandomBytes(1, 1<<20), 0o600))
	n.Must(check(point))

	free = 3 * specs.MiB / 2
	point.Replaces = nil
	n.Must(check(point))
	n.WantRefusal(check(point, point), api.Unsafe, "2MiB of data")

	second := point
	second.Spec.Disks = []specs.Disk{{Name: "root", Pool: "ssd"}}
	if isShared := disk.OnSameFileSystem(dir, n.StateDir); isShared != (check(point, second) != nil) {
		t.Errorf("the pools share their space: %v, but the check says %v", isShared, check(point, second))
	}
	n.WantRefusal(check(point, second, second), api.Unsafe, "--map-pool")

	n.Must(former.UpdateOwnedRecord(func(r *records.Guest) { r.InstantRestore = &records.InstantRestore{Bytes: 2 << 20} }))
	n.WantRefusal(check(point), api.Unsafe, "pool local")
}

func TestFitCountsForwardedPorts(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		fit := NewFitChecker(n.Base, nil, n.Hardware, n.Capacity)
		web := Arrival{Starts: true}
		web.Spec = agenttest.Spec("web", specs.ProtectNone)
		web.Spec.NICs = []specs.NIC{{Type: specs.NICUser, Forward: []string{"tcp:127.0.0.1:8080:80"}}}

		n.Must(fit.Check(t.Context(), "promote", false, web))
		n.WantRefusal(fit.Check(t.Context(), "promote", false, web, web), api.Unsafe, "needs that port")
		n.Must(fit.Check(t.Context(), "promote", true, web, web))
	})
}

func TestFitCountsTheSpaceOfReplicas(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		info := n.PeerInfo()
		info.Pools = pool.Statuses{{Name: specs.LocalPool, Default: true, Free: 3 << 20, Total: 1 << 30}}
		n.SetPeerInfo(info)

		fit := NewFitChecker(n.Base, nil, n.Hardware, n.Capacity)
		var db Arrival
		db.Spec = agenttest.Spec("db", specs.ProtectRestart)
		db.Spec.Disks = []specs.Disk{{Name: "root", Size: 2 * specs.MiB}}
		db.Disks = []snapshot.Disk{{Name: "root", Size: 2 << 20}}
		db.Bytes = 2 << 20
		fit.measurements.Store("/root", measurement{bytes: db.Bytes, expires: time.Now().Add(time.Hour)})

		n.Must(fit.Check(t.Context(), "promote", false, db))
		n.WantRefusal(fit.Check(t.Context(), "promote", false, db, db), api.Unsafe, "its replica")
		n.Must(fit.Check(t.Context(), "promote", true, db, db))
	})
}
