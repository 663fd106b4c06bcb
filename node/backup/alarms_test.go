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
	b := newBench(t)
	_, err := b.AddPlace(t.Context(), api.BackupPlaceOptions{Name: "nas", URL: "dir:" + t.TempDir()})
	b.must(err)
	g := b.Commands.Guests.New(vm.Spec{Name: "web", UUID: "web-uuid"})
	b.Commands.Guests.Add(g)
	b.desk.Told = nil
	began := time.Now() // after the guest's creation
	b.must(b.Book.change(records.BackupPlanKey("nas", ""), func(r *records.Backup) error {
		r.Plan = &records.BackupPlan{Place: "nas", Schedule: "hourly", Since: began}
		return nil
	}))
	note := func(change func(*records.BackupGuest)) { b.must(b.Book.note(g.ID, "nas", change)) }
	watch := func(step string, after time.Duration, raised ...string) {
		t.Helper()
		b.must(b.watch(began.Add(after)))
		b.desk.Journal.Flush()
		got := b.desk.Kinds()
		if len(got) != len(raised) || len(got) > 0 && got[0] != raised[0] {
			t.Errorf("%s: raised are %q, not %q", step, got, raised)
		}
	}
	watch("another node's", 5*time.Hour)
	g.Place("a", 1)
	watch("new", time.Hour)
	watch("missed", 5*time.Hour, "web/backup-late")
	if node, guests := b.Alarms.Standing(); node != "" || len(guests) > 0 {
		t.Errorf("a late backup hinders moves: %q, %v", node, guests)
	}
	note(func(r *records.BackupGuest) { r.Last = began.Add(5 * time.Hour) })
	watch("made", 5*time.Hour)
	note(func(r *records.BackupGuest) {
		r.Last, r.Waiting, r.Since, r.Failure = began.Add(12*time.Hour), "ID", began, "the place is away"
	})
	watch("away for an hour", time.Hour)
	watch("away for long", 13*time.Hour, "backup-place-away")
	note(func(r *records.BackupGuest) { r.Full = true })
	watch("full", time.Hour, "backup-place-full")
	note(func(r *records.BackupGuest) { r.Waiting = "" })
	watch("copied", 13*time.Hour)
	b.must(b.Book.tried(records.BackupTrial{VM: g.ID, Place: "nas", Time: began, Failed: "it is silent"}))
	watch("the guest itself is silent, too", 13*time.Hour)
	b.must(os.MkdirAll(filepath.Dir(g.Layout.SerialLog()), 0o700))
	b.must(os.WriteFile(g.Layout.SerialLog(), []byte("web login: "), 0o600))
	watch("the backup does not start", 13*time.Hour, "web/backup-does-not-start")
	b.must(b.Book.tried(records.BackupTrial{VM: g.ID, Place: "usb", Time: began.Add(time.Hour)}))
	watch("a later one does", 13*time.Hour)
	b.must(b.Book.tried(records.BackupTrial{VM: g.ID, Place: "nas", Time: began, Failed: damagedThere + "nas"}))
	watch("it is damaged in the first place", 13*time.Hour, "web/backup-does-not-start")
	b.must(b.Book.tried(records.BackupTrial{VM: g.ID, Place: "nas", Made: began, Time: began}))
	watch("it is whole there", 13*time.Hour)
	b.must(b.Book.tried(records.BackupTrial{VM: g.ID, Place: "usb", Made: began.Add(-time.Hour), Time: began.Add(time.Hour), Failed: "it is silent"}))
	watch("an older one does not start", 13*time.Hour)
}
