package records

import (
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/vm"
)

// TestRelocatedDiskRecords checks that a record from an agent without disk relocation has no
// relocated disks, and that a disk moved back to its default path is no longer listed.
func TestMovedOneVersionBack(t *testing.T) {
	old, err := msgpack.Marshal(map[string]any{"replica": true, "epoch": 3, "sizes": nil, "prepared": 0, "disks": nil, "boot_id": "x"})
	if err != nil {
		t.Fatal(err)
	}
	var place Place
	if err := msgpack.Unmarshal(old, &place); err != nil || !place.Replica || place.Epoch != 3 || len(place.Files())+len(place.Unused) != 0 {
		t.Fatalf("%+v, %v", place, err)
	}
	before := place
	place.SetMoved("d0", vm.DiskFile{Path: "/a/d0.raw", Format: "raw"})
	place.SetMoved("d1", vm.DiskFile{Path: "/a/d1.raw", Format: "raw"})
	place.SetMoved("d0", vm.DiskFile{Path: "/b/d0.qcow2", Format: "qcow2"})
	place.SetMoved("d1", vm.DiskFile{})
	if files := place.Files(); len(files) != 1 || files["d0"] != (vm.DiskFile{Path: "/b/d0.qcow2", Format: "qcow2"}) || len(before.Moved) != 0 {
		t.Errorf("%+v, before it %+v", files, before.Moved)
	}
}
