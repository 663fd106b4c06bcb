package records

import (
	"testing"

	"vmctl/vm/specs"
)

func TestHardwareRevisionTellsADiskFromItsNamesake(t *testing.T) {
	guest := Guest{Spec: specs.Spec{Disks: []specs.Disk{{Name: "disk1"}}}, DiskIDs: map[string]string{"disk1": "first"}}
	before := guest.HardwareRevision()

	guest.Spec.Append = "secret"
	guest.Run = true
	if guest.HardwareRevision() != before {
		t.Error("the revision follows more than the hardware")
	}

	guest.DiskIDs = map[string]string{"disk1": "second"}
	if guest.HardwareRevision() == before {
		t.Error("another disk of the same name and size leaves the revision")
	}
}
