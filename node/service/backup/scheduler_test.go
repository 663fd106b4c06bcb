package backup

import (
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/service/servicetest"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/vm/specs"
)

// TestFailingCopyDoesNotBlockOthers checks that one guest's permanent failure does not prevent the
// next guest's copy.
func TestFailingCopyDoesNotBlockOthers(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.Must(b.queueCopy(t.Context(), b.AddGuest("db").ID, "nas", b.snapshot("db", "first", snapshotstest.RandomBytes(1, 1<<16))))
	b.corrupt(b.Host.StateDir, "snapshots/packs/*/*")
	disk := snapshotstest.RandomBytes(2, 1<<16)
	snap := b.snapshot("web", "first", disk)
	b.Must(b.queueCopy(t.Context(), b.AddGuest("web").ID, "nas", snap))
	worker := &targetWorker{Runner: b.Runner, retries: map[string]retryState{}}
	b.Must(worker.runOnce(t.Context(), b.target("nas"), time.Now()))
	b.expectBackup("nas", snap, disk)
}

// TestShutdownDoesNotWaitForTarget checks that an unresponsive target cannot delay shutdown, which
// would pause guests.
func TestShutdownDoesNotWaitForTarget(t *testing.T) {
	var jobs sync.WaitGroup
	answer := make(chan struct{})
	jobs.Go(func() { <-answer })
	began := time.Now()
	waitForShutdown(&jobs)
	if took := time.Since(began); took < shutdownTimeout || took > time.Second+shutdownTimeout {
		t.Errorf("waited for %v", took)
	}
	close(answer)
	waitForShutdown(&jobs)
}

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
		g := b.AddGuest("web")
		servicetest.BeginOperation(t, g, operation.MoveDisk) // prevents a new snapshot
		b.snapshot("web", "backup-1", snapshotstest.RandomBytes(1, 100), func(r *snapshot.Record) { r.RunState, r.Memory = test.state, test.memory })
		if err := b.startScheduledBackup(t.Context(), "nas", records.BackupPlan{NoMemory: test.noMemory}, g, time.Time{}); (err == nil) != test.used {
			t.Errorf("%+v: %v", test, err)
		}
	}
}

// TestQuiescedSnapshotSatisfiesAnyPlan checks that a quiesced snapshot satisfies every backup plan,
// and that an unquiesced snapshot does not satisfy a plan that requires quiescing.
func TestQuiescedSnapshotSatisfiesAnyPlan(t *testing.T) {
	plain, frozen, plan := snapshot.Record{Memory: true}, snapshot.Record{Memory: true, Quiesced: true}, records.BackupPlan{}
	if satisfiesPlan(plain, plan, true) || !satisfiesPlan(frozen, plan, true) || !satisfiesPlan(frozen, plan, false) {
		t.Error("a quiesced snapshot must satisfy any plan, and an unquiesced snapshot no plan that quiesces")
	}
}

// TestAlarms checks that alarms are raised and cleared with their causes, and only on the guest's
// owner.
func TestAlarms(t *testing.T) {
	b := newFixture(t)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.Must(err)
	g := b.Host.Guests.NewGuest(specs.Spec{Name: "web", UUID: "web-uuid"})
	b.Host.Guests.Add(g)
	b.Events.Notified = nil
	began := time.Now() // after the guest's creation
	b.Must(b.catalog.update(records.BackupPlanKey("nas", ""), func(r *records.BackupCatalogEntry) error {
		r.Plan = &records.BackupPlan{Target: "nas", Schedule: "hourly", Since: began}
		return nil
	}))
	updateStatus := func(change func(*records.BackupStatus)) { b.Must(b.catalog.updateStatus(g.ID, "nas", change)) }
	expectAlarms := func(step string, after time.Duration, raised ...string) {
		t.Helper()
		b.Must(b.updateAlarms(began.Add(after)))
		b.Events.Journal.Flush()
		got := b.Events.ActiveAlarmKinds()
		if len(got) != len(raised) || len(got) > 0 && got[0] != raised[0] {
			t.Errorf("%s: the alarms are %q, want %q", step, got, raised)
		}
	}
	expectAlarms("another node's", 5*time.Hour)
	g.SetOwner("a", 1)
	expectAlarms("new", time.Hour)
	expectAlarms("missed", 5*time.Hour, "web/backup-late")
	if node, guests := b.Host.Alarms.MigrationBlockers(); node != "" || len(guests) > 0 {
		t.Errorf("a late backup blocks migrations: %q, %v", node, guests)
	}
	updateStatus(func(r *records.BackupStatus) { r.Last = began.Add(5 * time.Hour) })
	expectAlarms("made", 5*time.Hour)
	updateStatus(func(r *records.BackupStatus) {
		r.Last, r.Waiting, r.Since, r.Failure = began.Add(12*time.Hour), "ID", began, "the place is away"
	})
	expectAlarms("away for an hour", time.Hour)
	expectAlarms("away for long", 13*time.Hour, "backup-place-away")
	updateStatus(func(r *records.BackupStatus) { r.Full = true })
	expectAlarms("full", time.Hour, "backup-place-full")
	updateStatus(func(r *records.BackupStatus) { r.Waiting = "" })
	expectAlarms("copied", 13*time.Hour)
	b.Must(b.catalog.recordTest(records.RestoreTest{VM: g.ID, Target: "nas", Time: began, Failed: "it is silent"}))
	expectAlarms("the guest itself is silent, too", 13*time.Hour)
	b.Must(os.MkdirAll(filepath.Dir(g.Layout.SerialLogPath()), 0o700))
	b.Must(os.WriteFile(g.Layout.SerialLogPath(), []byte("web login: "), 0o600))
	expectAlarms("the backup does not start", 13*time.Hour, "web/backup-does-not-start")
	b.Must(b.catalog.recordTest(records.RestoreTest{VM: g.ID, Target: "usb", Time: began.Add(time.Hour)}))
	expectAlarms("a later one does", 13*time.Hour)
	b.Must(b.catalog.recordTest(records.RestoreTest{VM: g.ID, Target: "nas", Time: began, Failed: "it is damaged in place nas"}))
	expectAlarms("it is damaged in the first target, as 0.5.0 has recorded", 13*time.Hour, "web/backup-does-not-start")
	b.Must(b.catalog.recordTest(records.RestoreTest{VM: g.ID, Target: "nas", Captured: began, Time: began}))
	expectAlarms("it is whole there", 13*time.Hour)
	older := records.RestoreTest{VM: g.ID, Target: "usb", Captured: began.Add(-time.Hour), Time: began.Add(time.Hour), Failed: "it is silent"}
	b.Must(b.catalog.recordTest(older))
	expectAlarms("an older one does not start", 13*time.Hour)
}
