package guest

import (
	"strings"
	"testing"

	"vmctl/node/records"
	"vmctl/node/replication"
	"vmctl/node/state/statetest"
)

// TestPendingRestoreBlocksDiskChanges checks that disks cannot be changed while a restore is
// pending. The next start takes the spec and disks from the restore, which would undo the change.
func TestPendingRestoreBlocksDiskChanges(t *testing.T) {
	fixture := statetest.NewGuest(t, "a")
	statetest.SetState(fixture, func(s *statetest.StateFields) { s.Probed, s.Owner, s.Record.Run = true, "a", false })
	g := &Guest{Primary: new(replication.Primary), Guest: fixture.Guest}
	if err := DisksUnsettled(t.Context(), g, "move a disk of"); err != nil {
		t.Fatal(err)
	}
	statetest.SetState(fixture, func(s *statetest.StateFields) {
		s.Local.Restore = &records.PendingRestore{Epoch: s.Epoch, Name: "monday", Memory: true}
	})
	if err := DisksUnsettled(t.Context(), g, "move a disk of"); err == nil || !strings.Contains(err.Error(), "monday") {
		t.Errorf("the disk relocation check returned %v, want an error naming the pending restore", err)
	}
}
