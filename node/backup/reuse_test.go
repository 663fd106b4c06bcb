package backup

import (
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/snapshot"
)

// TestSnapshotReuseAcrossTargets checks that a snapshot taken for another target is reused only if
// it satisfies the plan.
func TestSnapshotReuseAcrossTargets(t *testing.T) {
	for _, test := range []struct {
		state                  string
		memory, noMemory, used bool
	}{
		{"running", true, false, true}, {"running", false, true, true}, {"stopped", false, false, true},
		{"running", false, false, false}, {"running", true, true, false},
	} {
		b := newFixture(t)
		g := b.addGuest("web")
		g.TryReserveDisks() // prevents a new snapshot
		b.snapshot("web", "backup-1", randomBytes(1, 100), func(r *snapshot.Record) { r.RunState, r.Memory = test.state, test.memory })
		if err := b.startScheduledBackup(t.Context(), "nas", records.BackupPlan{NoMemory: test.noMemory}, g, time.Time{}); (err == nil) != test.used {
			t.Errorf("%+v: %v", test, err)
		}
	}
}

// TestQuiescedSnapshotSatisfiesAnyPlan checks that a quiesced snapshot satisfies every backup plan,
// and that an unquiesced snapshot does not satisfy a plan that requires quiescing.
func TestQuiescedSnapshotSatisfiesAnyPlan(t *testing.T) {
	plain, frozen, quiescePlan := snapshot.Record{Memory: true}, snapshot.Record{Memory: true, Quiesced: true}, records.BackupPlan{Quiesce: true}
	if satisfiesPlan(plain, quiescePlan) || !satisfiesPlan(frozen, quiescePlan) || !satisfiesPlan(frozen, records.BackupPlan{}) {
		t.Error("a quiesced snapshot must satisfy any plan, and an unquiesced snapshot no plan that quiesces")
	}
}
