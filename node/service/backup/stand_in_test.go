package backup

import (
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/vm"
)

func TestRestoreDoesNotPreferTheNewDisksOfAnAppliedDump(t *testing.T) {
	t.Parallel()
	stopped := func(r *snapshot.Record) { r.RunState = string(vm.StateStopped) }
	old := newFixture(t)
	fresh := otherSite(t, "fresh", old.addDirectoryTarget("nas"))
	data := old.backup("nas", old.snapshot("web", "withdata", snapshotstest.RandomBytes(1, 4096), stopped))
	blank := fresh.backup("nas", fresh.snapshot("web", "newdisks", make([]byte, 4096), stopped))

	_, err := fresh.RestoreBackup(t.Context(), "web", api.BackupRestoreOptions{}, ignoreWork)
	if snapshotstest.ErrorCode(err) != api.Conflict || !strings.Contains(api.AsError(err).Hint, "--id "+data.ID[:shortIDLength]) {
		t.Fatalf("the restore: %v", err)
	}
	old.Must(old.checkNoStandIn(t.Context(), data, ""))

	restored := blank
	restored.Before = []string{data.ID}
	fresh.Must(fresh.checkNoStandIn(t.Context(), restored, ""))

	fresh.backup("nas", fresh.snapshot("web", "hasrun", make([]byte, 4096), func(r *snapshot.Record) { r.RunState = string(vm.StateRunning) }))
	fresh.Must(fresh.checkNoStandIn(t.Context(), blank, ""))
}
