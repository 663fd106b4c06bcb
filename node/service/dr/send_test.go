package dr

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/guest"
	"vmctl/node/service/agenttest"
	"vmctl/snapshot"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// slowReading has just begun, and took ten minutes.
func slowReading(g *guest.Guest, point snapshot.Snapshot) reading {
	r := beginReading(g)
	r.point, r.took = point.ID, 10*time.Minute
	return r
}

func TestAFileThatWasJustWrittenIsReadAgain(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		spec := agenttest.Spec("till", specs.ProtectNone)
		spec.Disks = []specs.Disk{{Name: "disk0", Size: specs.MiB, Format: "raw"}}
		g := n.Guests.Get(n.MustCreate(spec))

		// The file was too new for a change token when the point was taken, and is so again.
		point := snapshot.Snapshot{Record: snapshot.Record{ID: "POINT", Spec: g.Spec(), RunState: string(vm.StateStopped), Files: []string{""}}}
		last := slowReading(g, point)
		n.Must(os.WriteFile(g.DiskFile(g.Spec().Disks[0]).Path, []byte("changed"), 0o600))

		if last.stillHolds(g, point, time.Hour) {
			t.Error("the earlier point counts as a copy of the changed disk")
		}
	})
}

func TestAWatchedDiskIsReadAgainAfterAWrite(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(agenttest.Spec("till", specs.ProtectNone)))
		shared := filepath.Join(t.TempDir(), "shared.raw")
		n.Must(os.WriteFile(shared, nil, 0o600))

		point := snapshot.Snapshot{Record: snapshot.Record{ID: "POINT", Spec: g.Spec(), RunState: string(vm.StateStopped)}}
		last := slowReading(g, point)
		last.watches = append(last.watches, disk.WatchForWriters(shared))
		if !last.stillHolds(g, point, time.Hour) {
			t.Error("an unchanged disk is read again")
		}

		n.Must(os.WriteFile(shared, []byte("changed"), 0o600))
		if last.stillHolds(g, point, time.Hour) {
			t.Error("the earlier point counts as a copy of the changed disk")
		}
	})
}

func TestCopyOfAStoppedGuestOnRBDIsAsOldAsItsReading(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		g := n.Guests.Get(n.MustCreate(agenttest.Spec("till", specs.ProtectNone)))
		point := snapshot.Snapshot{Record: snapshot.Record{ID: "POINT", Spec: g.Spec(), RunState: string(vm.StateStopped)}}
		last := slowReading(g, point)
		last.isBlind = true

		time.Sleep(time.Hour / pointsPerRPO)
		if !last.stillHolds(g, point, time.Hour) || !last.lastEqual().Equal(last.began) {
			t.Errorf("the disks are read again, or the copy counts as one from %v", last.lastEqual())
		}

		time.Sleep(time.Hour / pointsPerRPO)
		if last.stillHolds(g, point, time.Hour) || last.whyLate(time.Hour) != nil {
			t.Error("the disks are not read again within the RPO")
		}
		if !last.stillHolds(g, point, time.Minute) || last.whyLate(time.Minute) == nil {
			t.Error("the disks are read for an RPO that cannot be kept, or nothing says why the copy is late")
		}
	})
}
