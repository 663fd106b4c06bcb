package dr

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot/repository/damagetest"
	"vmctl/store/releasetest"
)

func TestPruneSparesAGuestWhoseRecordIsLost(t *testing.T) {
	hq := snapshotstest.NewHost(t)
	point := hq.Snapshot("till", "point", snapshotstest.RandomBytes(1, 4096))
	from := &records.InstantRestore{Target: storeName("leeds"), Key: point.Key}
	hq.Must(hq.AddGuest("till").UpdateRecord(func(r *records.Guest) { r.InstantRestore = from }))
	store := hq.Local.Opened()
	hq.Must(store.Remove(t.Context(), point.Key))

	err := New(t.Context(), hq.Base, hq.DB, Deps{}).inboxes.pruneIfDue(t.Context(), "leeds", &inbox{store: store, hasGarbage: true})
	packs, _ := filepath.Glob(filepath.Join(hq.StateDir, "snapshots", "packs", "*", "*"))
	if err == nil || len(packs) == 0 {
		t.Errorf("the prune leaves %d packs: %v", len(packs), err)
	}
}

// TestDamageSweepWithoutADatabase includes the files that a receiver keeps beside the points.
func TestDamageSweepWithoutADatabase(t *testing.T) {
	ofRelease, sample := releasetest.V040.Path(t, "hq/dr"), t.TempDir()
	withShop(t, func(t *testing.T, _ shop) {
		hq := withEmptyDatabase(t, "", map[string]string{"dr": ofRelease})
		hq.acceptLeeds(api.DRAcceptOptions{})
		hq.dr.keepSidecars()
		hq.Must(os.CopyFS(sample, os.DirFS(filepath.Join(hq.StateDir, "dr"))))
	})

	damagetest.Sweep(t, filepath.Join(sample, "leeds"), func(t *testing.T, fault damagetest.Fault) {
		withShop(t, func(t *testing.T, _ shop) {
			hq := withEmptyDatabase(t, "", map[string]string{"dr": sample})
			fault.Apply(t, filepath.Join(hq.StateDir, "dr", "leeds"))
			hq.acceptLeeds(api.DRAcceptOptions{})
			if fault.Kind != "snapshots" {
				hq.promoteTill("")
				return
			}

			till, _ := hq.dr.Points(t.Context(), "till", "")
			books, _ := hq.dr.Points(t.Context(), "books", "")
			if len(till)+len(books) == 0 {
				t.Error("one record has cost the points of both guests")
			}
		})
	})
}

func TestRehearsalFailsOnDamageThatASpareHides(t *testing.T) {
	hq, source := snapshotstest.NewHost(t), snapshotstest.NewHost(t)
	disk := snapshotstest.RandomBytes(1, 1<<17)
	point := hq.Snapshot("till", "point", disk)
	source.Snapshot("till", "point", disk)
	hq.FindSpare = source.Local.Opened().Repository().ReadSpare
	store := hq.Local.Opened()
	fails := func() bool {
		damage := watchForDamage(store, point.Key)
		stream, err := store.OpenDisk(t.Context(), point.Key, "disk0")
		hq.Must(err)
		_, err = stream.ReadAt(make([]byte, len(disk)), 0)
		hq.Must(err)
		return damage.isDamaged(t.Context())
	}

	if fails() {
		t.Error("an intact point fails")
	}
	damagetest.RotLargestPack(t, filepath.Join(hq.StateDir, "snapshots"))
	if !fails() {
		t.Error("a damaged point passes")
	}
	_, err := store.Repository().Check(t.Context(), false)
	hq.Must(err)
	if fails() {
		t.Error("a repaired point fails")
	}
}
