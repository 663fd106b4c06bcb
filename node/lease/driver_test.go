package lease_test

import (
	"context"
	"path/filepath"
	"testing"

	"vmctl/ha"
	"vmctl/node/events/eventstest"
	"vmctl/node/lease/leasetest"
)

// TestCanceledRequest checks that a canceled request either takes effect and reports success, or
// does neither.
func TestCanceledRequest(t *testing.T) {
	t.Parallel()
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	t.Cleanup(func() { _ = db.Close() })
	core := leasetest.StartDriver(t, db, "a", ha.ClusterConfig{Gen: 1, Nodes: [2]ha.NodeID{"a"}, Mode: ha.ModeNone, By: "a"})
	err := core.SubmitAndWait(t.Context(), func(id uint64) ha.Event { return ha.AddGuest{ID: id, Record: ha.GuestRecord{Guest: "web"}} })
	if err != nil {
		t.Fatal(err)
	}
	for range 100 {
		ctx, cancel := context.WithCancel(t.Context())
		done := false
		err := core.SubmitAndWait(ctx, func(id uint64) ha.Event {
			cancel()
			done = true
			return ha.SetRun{ID: id, Guest: "web", Run: true}
		})
		if done != (err == nil) {
			t.Fatalf("done: %t, but the caller got %v", done, err)
		}
	}
}
