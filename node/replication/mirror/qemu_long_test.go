//go:build long

package mirror

import (
	"bytes"
	"math/rand/v2"
	"os"
	"testing"
	"time"
)

func TestQemuLinkCutAndReattached(t *testing.T) {
	p := startProtected(t, time.Second)
	random := rand.New(rand.NewPCG(1, 1))
	c := p.attach()
	p.writeRandom(random, 20) // during the initial sync
	p.waitInSync()
	p.writeRandom(random, 40)
	p.waitInSync() // discarded ranges are resynced
	p.mustBeSame()
	must(t, p.owner.QueueRollbackMarker(t.Context(), 1))
	must(t, p.receiver.WaitForMarker(t.Context(), 1))
	atMark, err := os.ReadFile(p.image)
	must(t, err)
	p.writeRandom(random, 20)
	c.cut()
	p.writeRandom(random, 20) // the first write outdates the replica
	if p.degraded.Load() != 1 || !p.owner.State().Outdated {
		t.Errorf("Degrade succeeded %d times, state %+v", p.degraded.Load(), p.owner.State())
	}
	p.attach()
	p.writeRandom(random, 30) // during the resync
	p.writeRandom(random, 10)
	p.waitInSync()
	p.mustBeSame()
	p.receiver.Stop()
	p.writeRandom(random, 5)
	must(t, p.replica.Rollback(1))
	got := make([]byte, qemuDisk)
	_, err = p.replica.ReadAt(got, 0)
	must(t, err)
	if !bytes.Equal(got, atMark) {
		t.Fatal("after rolling back across a resync, the replica differs from the image at the marker")
	}
}
