package records

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/vm"
)

// TestRelocatedDiskRecords checks that a record from an agent without disk relocation has no
// relocated disks, and that a disk moved back to its default path is no longer listed.
func TestRelocatedDiskRecords(t *testing.T) {
	old, err := msgpack.Marshal(map[string]any{"replica": true, "epoch": 3, "sizes": nil, "prepared": 0, "disks": nil, "boot_id": "x"})
	if err != nil {
		t.Fatal(err)
	}
	var local LocalState
	if err := msgpack.Unmarshal(old, &local); err != nil || !local.Replica || local.Epoch != 3 || len(local.DiskFiles())+len(local.Unused) != 0 {
		t.Fatalf("%+v, %v", local, err)
	}
	before := local
	local.SetDiskFile("d0", vm.DiskFile{Path: "/a/d0.raw", Format: "raw"})
	local.SetDiskFile("d1", vm.DiskFile{Path: "/a/d1.raw", Format: "raw"})
	local.SetDiskFile("d0", vm.DiskFile{Path: "/b/d0.qcow2", Format: "qcow2"})
	local.SetDiskFile("d1", vm.DiskFile{})
	if files := local.DiskFiles(); len(files) != 1 || files["d0"] != (vm.DiskFile{Path: "/b/d0.qcow2", Format: "qcow2"}) || len(before.Relocated) != 0 {
		t.Errorf("the disk files are %+v, and the earlier copy has %+v", files, before.Relocated)
	}
}

// TestAppliedRestoreHasNoStagedFiles covers a restore that stays on record because its guest does
// not start. Applying it again must not rename the half-written file of a later restore over the
// disk.
func TestAppliedRestoreHasNoStagedFiles(t *testing.T) {
	restore := PendingRestore{Name: "first", Memory: true, Staged: []StagedDisk{{From: "/srv/a.raw.restoring", To: "/srv/a.raw"}}}
	local := LocalState{Restore: &restore}
	restore.SwitchToRestoredDisks(&local)
	if local.Restore == nil || local.Restore.Name != "first" || len(local.Restore.Staged) > 0 {
		t.Errorf("the recorded restore is %+v", local.Restore)
	}
	if len(restore.Staged) != 1 {
		t.Error("the record that other goroutines may read was changed in place")
	}
}

// The support report has a guest's LocalState as JSON, in which a field without a tag has its Go name.
func TestLocalStateKeepsItsReleasedJSONKeys(t *testing.T) {
	text, err := json.Marshal(LocalState{Restore: &PendingRestore{}})
	if err != nil {
		t.Fatal(err)
	}
	const released = `Replica Epoch Seat Seed Sizes From Left LeftAt GaveUp Resuming Arriving Giving Prepared Disks Was BootID Moved UserFiles
		Inodes Former Unused Restore Retained Standing DiskFailure WriterBoot StoragePause DeletesShared Snapshot Place Name Spec Old Memory Staged`
	for key := range strings.FieldsSeq(released) {
		if !strings.Contains(string(text), `"`+key+`":`) {
			t.Errorf("the key %s is missing", key)
		}
	}
}
