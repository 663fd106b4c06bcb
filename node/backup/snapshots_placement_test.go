package backup

import (
	"path/filepath"
	"slices"
	"testing"

	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/snapshot"
	"vmctl/vm"
)

// TestConvertedUserFileStaysUserOwned checks that a converted path= file is not recorded as a
// relocated disk, which would be deleted with the guest.
func TestConvertedUserFileStaysUserOwned(t *testing.T) {
	d := vm.Disk{Name: "data", Path: filepath.Join(t.TempDir(), "data.img"), Format: vm.FormatQcow2}
	on := statetest.NewGuest(t, "a")
	on.SetDisks(d)
	d.Format = vm.FormatRaw // the format when the snapshot was taken
	var snap snapshot.Snapshot
	snap.Spec.Disks, snap.Disks = []vm.Disk{d}, slices.Grow(snap.Disks, 1)[:1]
	snap.Disks[0].Name = d.Name
	to, err := planPlacement(&guest.Guest{Guest: on.Guest}, snap)
	if err != nil {
		t.Fatal(err)
	}
	var after records.LocalState
	to.plan.SwitchToRestoredDisks(&after)
	if f, ok := after.UserSuppliedDiskFile(d.Name); !ok || f.Format != vm.FormatQcow2 || len(after.Relocated) > 0 {
		t.Errorf("the user's files are %v, the relocated files are %v", after.UserFiles, after.Relocated)
	}
}
