package state

import (
	"path/filepath"
	"time"

	"vmctl/node/records"
	"vmctl/snapshot/ledger"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// openLedger loads the ledger as the previous agent has left it, together with that place.
func (g *Guest) openLedger(place records.Place) *ledger.Ledger {
	return ledger.Open(ledger.Options{
		Dir: g.Layout.State, LogName: filepath.Base(g.Layout.ActivityLog()), Guest: g.ID, Log: g.Log,
		Boot: vm.BootID(), Booted: time.Now().Add(-time.Duration(guard.Now())), HasRun: place.Epoch != 0, Path: g.diskPath,
	})
}

// diskPath returns the image of a disk, which the spec here may not have yet.
func (g *Guest) diskPath(name string) string {
	for _, d := range g.Spec().Disks {
		if d.Name == name {
			return g.Disk(d).Path
		}
	}
	return g.Disk(vm.Disk{Name: name}).Path
}
