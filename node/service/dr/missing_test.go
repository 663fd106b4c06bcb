package dr

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/store/releasetest"
)

func TestMissingRecordsSuspendThePrune(t *testing.T) {
	ofRelease := releasetest.V040.Path(t, "hq/dr")
	withShop(t, func(t *testing.T, _ shop) {
		hq := withEmptyDatabase(t, "", map[string]string{"dr": ofRelease})
		hq.acceptLeeds(api.DRAcceptOptions{})
		box := hq.dr.inboxes.opened["leeds"]
		prune := func() (packs []string, _ error) {
			box.hasGarbage = true
			box.pruned = time.Time{}
			err := hq.dr.inboxes.pruneIfDue(t.Context(), "leeds", box)
			packs, _ = filepath.Glob(filepath.Join(box.dir, "packs/*/*"))
			return packs, err
		}
		before, err := prune()
		hq.Must(err)

		hq.Must(os.RemoveAll(filepath.Join(box.dir, "snapshots")))
		after, err := prune()
		if err == nil || !slices.Equal(after, before) {
			t.Fatalf("the prune leaves %d of %d packs: %v", len(after), len(before), err)
		}

		hq.Must(os.RemoveAll(filepath.Join(box.dir, "catalog")))
		after, err = prune()
		if err == nil || !slices.Equal(after, before) {
			t.Fatalf("without a catalog, the prune leaves %d of %d packs: %v", len(after), len(before), err)
		}

		report, err := box.store.Repository().FindMissingRecords(t.Context())
		hq.Must(err)
		hq.Must(box.store.Repository().GiveUpMissingRecords(t.Context(), report))
		after, err = prune()
		if err != nil || len(after) > 0 {
			t.Errorf("after the loss is accepted, the prune leaves %d packs: %v", len(after), err)
		}
	})
}
