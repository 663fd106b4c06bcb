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
func TestConvertedUserFileStaysTheUsers(t *testing.T) {
	d := vm.Disk{Name: "data", Path: filepath.Join(t.TempDir(), "data.img"), Format: vm.FormatQcow2}
	on := statetest.New(t, "a")
	on.Want(d)
	d.Format = vm.FormatRaw // the format when the snapshot was taken
	var one snapshot.Snapshot
	one.Spec.Disks, one.Disks = []vm.Disk{d}, slices.Grow(one.Disks, 1)[:1]
	one.Disks[0].Name = d.Name
	to, err := place(&guest.Guest{Guest: on.Guest}, one)
	if err != nil {
		t.Fatal(err)
	}
	var after records.Place
	to.plan.Take(&after)
	if f, ok := after.UserFile(d.Name); !ok || f.Format != vm.FormatQcow2 || len(after.Moved) > 0 {
		t.Errorf("the user's files are %v, and vmctl's are %v", after.UserFiles, after.Moved)
	}
}
