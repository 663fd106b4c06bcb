package cluster

import (
	"testing"
	"time"

	"vmctl/node/records"
)

// TestNewerBackupRecordWins checks that the newer backup record wins a merge, even if it is a
// removal.
func TestNewerBackupRecordWins(t *testing.T) {
	x := newSyncNode(t, "a")
	at := func(seconds int, url string) records.BackupCatalogEntry {
		return records.BackupCatalogEntry{Changed: time.Unix(int64(seconds), 0), Removed: url == "", Target: &records.BackupTarget{Name: "nas", URL: url}}
	}
	for _, step := range []struct {
		received records.BackupCatalogEntry
		want     string
	}{{at(2, "dir:/b"), "dir:/b"}, {at(1, "dir:/a"), "dir:/b"}, {at(3, ""), ""}, {at(2, "dir:/b"), ""}, {at(4, "dir:/c"), "dir:/c"}} {
		if err := x.MergeFromPeer("b", SyncMessage{Backups: map[string]records.BackupCatalogEntry{"place/nas": step.received}}); err != nil {
			t.Fatal(err)
		}
		ours, err := x.messageFor("", false)
		if err != nil {
			t.Fatal(err)
		}
		if got := ours.Backups["place/nas"]; got.Target.URL != step.want || got.Removed != (step.want == "") {
			t.Errorf("after merging %+v: got %+v, want %s", step.received, got, step.want)
		}
	}
}
