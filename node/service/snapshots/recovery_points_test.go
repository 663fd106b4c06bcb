package snapshots

import (
	"testing"
	"time"

	"vmctl/snapshot"
	"vmctl/store/bubbletest"
)

func TestPruneOfPointsFollowsTheLargestGuest(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var garbage pointGarbage
		garbage.add(snapshot.Snapshot{Record: snapshot.Record{Bytes: 1 << 40}, AddedBytes: 1 << 20})
		garbage.add(snapshot.Snapshot{Record: snapshot.Record{Bytes: 1 << 30}, AddedBytes: 1 << 29})
		if garbage.isDue() {
			t.Error("a small guest causes the prune of a terabyte")
		}
		if time.Sleep(time.Hour + time.Second); !garbage.isDue() {
			t.Error("the garbage stays unless another point is removed")
		}
	})
}
