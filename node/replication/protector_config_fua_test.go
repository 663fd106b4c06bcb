package replication

import (
	"slices"
	"testing"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm/specs"
)

func TestOnlySATADisksAreMirroredWriteThrough(t *testing.T) {
	spec := specs.Spec{Disks: []specs.Disk{{Name: "fast"}, {Name: "system", Bus: specs.BusSATA}, {Name: "flash", Bus: specs.BusFirmware}}}
	got := mirroredDisks(spec, []records.DiskSize{{Name: "system", Size: 1}, {Name: "fast", Size: 2}, {Name: "flash", Size: 3}})

	want := []checkpoint.MirroredDisk{{Name: "system", Size: 1, DropsFUA: true}, {Name: "fast", Size: 2}, {Name: "flash", Size: 3, IsFlash: true}}
	if !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
