package records

import "testing"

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
