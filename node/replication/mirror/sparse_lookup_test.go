package mirror

import (
	"context"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/replication/undo"
	"vmctl/store/bubbletest"
	"vmctl/vm/nbd"
)

// distantHole is an empty disk that takes a millisecond for each answer.
type distantHole struct{ *liveDisk }

func (distantHole) BlockStatus(_, length int64) ([]nbd.Extent, error) {
	time.Sleep(time.Millisecond)
	return []nbd.Extent{{Length: length, Zero: true}}, nil
}

// A guest is paused while the new part of its disk is looked up.
func TestHoleLookupsOverlap(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		const windows = 64
		g := newRig(t, chunkSize, func(o *Options) {
			o.Disks[0].Size = windows * holeWindow
			o.Disks[0].OpenLiveDisk = func(context.Context) (LiveDiskReader, error) { return distantHole{&liveDisk{}}, nil }
		})
		replica, err := undo.Open(filepath.Join(g.dir, "large"), windows*holeWindow)
		must(t, err)
		defer replica.Close()
		g.replicas[names[0]] = replica
		g.openIdentity("boot")
		g.attach()
		time.Sleep(windows / 2 * time.Millisecond)
		if skipped := g.owner.State().SkippedHoleBytes; skipped < windows*holeWindow {
			t.Errorf("only %d of %d windows are done", skipped/holeWindow, windows)
		}
		g.stop()
	})
}
