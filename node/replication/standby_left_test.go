package replication

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/ha"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
)

// undoLogs returns the paths of the replica's undo logs.
func (s *standbySide) undoLeft(t *testing.T) []string {
	t.Helper()
	left, err := filepath.Glob(filepath.Join(s.guest.Layout.Disks(), "*.undo"))
	if err != nil {
		t.Fatal(err)
	}
	return left
}

// TestUndoLogsDeletedAfterFailover checks that the undo logs are deleted as soon as the failover is
// complete, and not before.
func TestNothingIsLeftOfATakenReplica(t *testing.T) {
	s := replicaOn(t)
	s.test.Want(vm.Disk{Name: "d0", Format: vm.FormatQcow2}, vm.Disk{Name: "d1", Format: vm.FormatRaw})
	if _, err := s.open(t.Context()); err != nil {
		t.Fatal(err)
	}
	taking := ha.TakeOver{Guest: ha.GuestID(s.guest.ID), Epoch: 5}
	s.guest.TakeOver(taking)
	s.Owned()
	s.discardUndo()
	if left := s.undoLeft(t); len(left) != 2 {
		t.Errorf("a replica that is about to be resumed has %v", left)
	}
	if _, err := s.TakeUp(t.Context(), taking, Stay); err != nil {
		t.Fatal(err)
	}
	if left := s.undoLeft(t); len(left) != 0 {
		t.Errorf("a guest that was taken over has %v", left)
	}
	// The same holds for a running guest, and for a guest that a previous agent promoted.
	for name, end := range map[string]func(){"runs": func() { s.Settled(t.Context()) }, "is found": s.Owned} {
		for _, d := range []string{"d0", "d1"} {
			if err := os.Mkdir(s.replicaDisk(d)+".undo", 0o700); err != nil {
				t.Fatal(err)
			}
		}
		if end(); len(s.undoLeft(t)) != 0 {
			t.Errorf("a guest that %s has %v", name, s.undoLeft(t))
		}
	}
	// The undo logs stay once the same disks are a replica again.
	s.guest.Change(func(s *state.State) { s.Owner, s.Epoch = "b", 6 })
	if _, err := s.prepare(t.Context(), "b", records.OpenRequest{Epoch: 6, Disks: standbySizesOf(8*kib, 16*kib)}); err != nil {
		t.Fatal(err)
	}
	if s.Settled(t.Context()); len(s.undoLeft(t)) != 2 {
		t.Errorf("a replica has %v", s.undoLeft(t))
	}
}
