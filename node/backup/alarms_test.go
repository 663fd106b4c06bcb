package backup

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/vm"
)

// TestAlarms checks that alarms are raised and cleared with their causes, and only on the guest's
// owner.
func TestAlarms(t *testing.T) {
	b := newFixture(t)
	_, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.must(err)
	g := b.Commands.Guests.NewGuest(vm.Spec{Name: "web", UUID: "web-uuid"})
	b.Commands.Guests.Add(g)
	b.desk.Notified = nil
	began := time.Now() // after the guest's creation
	b.must(b.Catalog.update(records.BackupPlanKey("nas", ""), func(r *records.BackupCatalogEntry) error {
		r.Plan = &records.BackupPlan{Target: "nas", Schedule: "hourly", Since: began}
		return nil
	}))
	updateStatus := func(change func(*records.BackupStatus)) { b.must(b.Catalog.updateStatus(g.ID, "nas", change)) }
	expectAlarms := func(step string, after time.Duration, raised ...string) {
		t.Helper()
		b.must(b.updateAlarms(began.Add(after)))
		b.desk.Journal.Flush()
		got := b.desk.ActiveAlarmKinds()
		if len(got) != len(raised) || len(got) > 0 && got[0] != raised[0] {
			t.Errorf("%s: the alarms are %q, want %q", step, got, raised)
		}
	}
	expectAlarms("another node's", 5*time.Hour)
	g.SetOwner("a", 1)
	expectAlarms("new", time.Hour)
	expectAlarms("missed", 5*time.Hour, "web/backup-late")
	if node, guests := b.Alarms.MigrationBlockers(); node != "" || len(guests) > 0 {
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
	b.must(b.Catalog.recordTest(records.RestoreTest{VM: g.ID, Target: "nas", Time: began, Failed: "it is silent"}))
	expectAlarms("the guest itself is silent, too", 13*time.Hour)
	b.must(os.MkdirAll(filepath.Dir(g.Layout.SerialLogPath()), 0o700))
	b.must(os.WriteFile(g.Layout.SerialLogPath(), []byte("web login: "), 0o600))
	expectAlarms("the backup does not start", 13*time.Hour, "web/backup-does-not-start")
	b.must(b.Catalog.recordTest(records.RestoreTest{VM: g.ID, Target: "usb", Time: began.Add(time.Hour)}))
	expectAlarms("a later one does", 13*time.Hour)
	b.must(b.Catalog.recordTest(records.RestoreTest{VM: g.ID, Target: "nas", Time: began, Failed: damagedPrefix + "nas"}))
	expectAlarms("it is damaged in the first place", 13*time.Hour, "web/backup-does-not-start")
	b.must(b.Catalog.recordTest(records.RestoreTest{VM: g.ID, Target: "nas", Captured: began, Time: began}))
	expectAlarms("it is whole there", 13*time.Hour)
	b.must(b.Catalog.recordTest(records.RestoreTest{VM: g.ID, Target: "usb", Captured: began.Add(-time.Hour), Time: began.Add(time.Hour), Failed: "it is silent"}))
	expectAlarms("an older one does not start", 13*time.Hour)
}
