package state_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm/specs"
)

func TestUnrecordedUserFileGetsItsNameBack(t *testing.T) {
	for owner, restored := range map[ha.NodeID]bool{"a": true, "b": false} {
		g, path := statetest.NewGuest(t, owner), filepath.Join(t.TempDir(), "own.raw")
		g.SetDisks(specs.Disk{Name: "d", Path: path, Format: specs.FormatRaw})
		g.SetLocalState(records.LocalState{Replica: true})
		if err := errors.Join(os.WriteFile(path+state.OutdatedSuffix, nil, 0o600), g.UndoUserDiskFileRenames()); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(path); (err == nil) != restored {
			t.Errorf("owned by %s: %v", owner, err)
		}
	}
}

// TestRemovedDiskIsNoEdit covers a ledger that was not stored between the removal of a disk and a power cut.
func TestRemovedDiskIsNoEdit(t *testing.T) {
	g, kept, removed := statetest.NewGuest(t, "a"), specs.Disk{Name: "d0", Format: specs.FormatRaw}, specs.Disk{Name: "d1", Format: specs.FormatRaw}
	g.SetDisks(kept, removed)
	err := os.MkdirAll(g.Layout.DisksDir(), 0o700)
	err = errors.Join(err, os.WriteFile(g.DiskFile(kept).Path, nil, 0o600), os.WriteFile(g.DiskFile(removed).Path, nil, 0o600))
	g.Ledger().SetDiskSizes(map[string]int64{"d0": 0, "d1": 0})
	g.SetDisks(kept)
	if err := errors.Join(err, os.Remove(g.DiskFile(removed).Path)); err != nil {
		t.Fatal(err)
	}
	g.Ledger().InvalidateModifiedImages()
	if edited, err := g.Ledger().HasEditedImages([]string{"d0"}); edited || err != nil {
		t.Errorf("the remaining disk counts as edited: %t (error: %v)", edited, err)
	}
}

// TestFailedDiskCountsAsAltered makes the partner save what it would lose to storage that has dropped writes.
func TestFailedDiskCountsAsAltered(t *testing.T) {
	g := statetest.NewGuest(t, "a")
	if err := g.RecoverFromDiskFailure(t.Context()); err != nil || g.Ledger().LastAlteration() != 0 {
		t.Fatalf("a healthy disk has the alteration %d (error: %v)", g.Ledger().LastAlteration(), err)
	}
	g.SetLocalState(records.LocalState{DiskFailure: "an I/O error"})
	if err := g.RecoverFromDiskFailure(t.Context()); err != nil || g.Ledger().LastAlteration() == 0 {
		t.Errorf("a failed disk has no alteration (error: %v)", err)
	}
}
