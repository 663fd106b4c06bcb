//go:build long

package guest

import (
	"os"
	"testing"

	"vmctl/node/records"
	"vmctl/node/state/statetest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// The user's file is outdated, so the moved disk has the only current data.
func TestRemovalLeavesALockedDisk(t *testing.T) {
	g, dir := newTestGuest(t, "a"), t.TempDir()
	moved := vm.DiskFile{Path: dir + "/moved.raw", Format: specs.FormatRaw}
	statetest.SetState(g, func(s *statetest.StateFields) {
		s.Record.Spec.Disks = []specs.Disk{{Name: "d", Path: t.TempDir() + "/own.raw", Format: specs.FormatRaw}}
	})
	for _, err := range []error{
		os.WriteFile(moved.Path, []byte("data"), 0o600), g.UpdateLocalState(func(p *records.LocalState) { p.SetDiskFile("d", moved) }),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	statetest.LockDir(t, dir)
	left, err := g.Removal.preserveDisks()
	if err != nil || len(left) != 1 || left[0].Path != moved.Path || g.DiskFile(g.Spec().Disks[0]) == moved {
		t.Errorf("the removal would delete the disk, and leaves only %+v: %v", left, err)
	}
}
