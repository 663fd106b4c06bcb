package transfer

import (
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/snapshots"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/node/service/storage"
	"vmctl/snapshot"
	"vmctl/store/needtest"
	"vmctl/vm/disk"
)

func TestExportKeepsOrReportsEveryField(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	for _, spec := range snapshotstest.FilledSpecs() {
		t.Run(spec.Name, func(t *testing.T) {
			n := agenttest.New(t)
			source := snapshotstest.NewHost(t)
			g := source.Guests.NewGuest(spec)
			g.SetOwner("a", 1)
			source.Guests.Add(g)
			_, snap := source.SnapshotOf(snapshot.Record{Spec: spec})

			path := filepath.Join(t.TempDir(), "guest.vmctl")
			exporter := NewExporter(source.Base, newSnapshots(source), &storage.Service{Base: source.Base}, "")
			_, err := exporter.ExportGuest(t.Context(), spec.Name, api.ExportOptions{Path: path, Snapshot: snap.Name}, func(api.ImportExportProgress) {})
			n.Must(err)

			n.InstallQEMUImg()
			snaps := snapshots.New(snapshots.NewStores(n.Base, n.DB, snapshot.NewLocalStore(t.TempDir())), n.Remover, "")
			cloner := snapshots.NewCloner(snaps, n.Capacity, n.Topology, n.Creator, n.Power, n.Remover, nil, disk.QEMUImg{})
			importer := NewImporter(n.Base, snaps, cloner, n.Hardware, n.Creator, n.Power)
			isWarnedInTime := false
			work, err := importer.ImportGuest(t.Context(), api.ImportOptions{Path: path}, func(update api.ImportExportProgress) {
				isWarnedInTime = isWarnedInTime || (len(update.Warnings) > 0 && n.Guests.Get(spec.UUID) == nil)
			})
			n.Must(err)
			if !isWarnedInTime {
				t.Error("no warning precedes the guest's creation")
			}
			snapshotstest.ExpectKeptOrReported(t, spec, n.Guests.Get(spec.UUID).Spec(), work.Warnings)
			if !strings.Contains(strings.Join(work.Warnings, ""), "dr site add") {
				t.Errorf("nothing warns of a promoted copy: %q", work.Warnings)
			}
		})
	}
}
