package node_test

import (
	"testing"
)

// TestDrainProgress checks that the progress of a drain can be queried while it runs.
func TestDrainProgress(t *testing.T) {
	t.Parallel()
	a, _ := startPair(t)
	ctx, image := t.Context(), newSparseImage(t, 64<<20)
	a.createStoppedGuest(t, "db", image, ", protection: {resync_rate: 4M}")
	a.createStoppedGuest(t, "web", image, ", protection: {resync_rate: 4M}")
	ended := make(chan error, 1)
	go func() { ended <- errOf(a.Maintenance(ctx, true)) }()
	eventually(t, "both to be copied", func() bool {
		now, err := a.Emptying(ctx)
		if err != nil {
			t.Fatal(err)
		}
		return now.Guests == 2 && now.Done == 0 && len(now.Moving) == 2 &&
			now.Moving[0].VM == "db" && now.Moving[0].Phase == "pre-copy" && now.Moving[1].Progress > 0
	})
	if _, err := a.Maintenance(ctx, false); err != nil {
		t.Fatal(err)
	}
	if err := <-ended; err != nil {
		t.Error(err)
	}
	if now, err := a.Emptying(ctx); err != nil || now.Guests != 0 || len(now.Moving) != 0 {
		t.Errorf("afterwards: %+v, %v", now, err)
	}
}
