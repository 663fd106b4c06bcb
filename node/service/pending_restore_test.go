package service

import (
	"strings"
	"testing"

	"vmctl/node/guest"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
)

// TestPendingRestoreBlocksDiskChanges checks that disks cannot be changed while a restore is
// pending. The next start takes the spec and disks from the restore, which would undo the change.
func TestDisksStayWhileARestoreIsPending(t *testing.T) {
	on := statetest.New(t, "a")
	on.Change(func(s *state.State) { s.Known, s.Owner, s.Record.Run = true, "a", false })
	g := &guest.Guest{Guest: on.Guest}
	if err := changeable(g, "move"); err != nil {
		t.Fatal(err)
	}
	on.Change(func(s *state.State) { s.Place.Restore = &records.Restore{Epoch: s.Epoch, Name: "monday", Memory: true} })
	if err := changeable(g, "move"); err == nil || !strings.Contains(err.Error(), "monday") {
		t.Errorf("the move is answered with %v", err)
	}
}
