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
func TestRemovalNeverPassesOverALockedDisk(t *testing.T) {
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
	unlock := statetest.LockDir(t, dir)
	if left, err := g.preserveUserDisks(); err == nil {
		t.Errorf("the removal continues, and leaves only %+v", left)
	}
	unlock()
	left, err := g.preserveUserDisks()
	if err != nil || len(left) != 1 {
		t.Fatalf("after the unlocking, the removal leaves %+v: %v", left, err)
	}
	if data, err := os.ReadFile(left[0].Path); string(data) != "data" {
		t.Errorf("%s has %q: %v", left[0].Path, data, err)
	}
}
