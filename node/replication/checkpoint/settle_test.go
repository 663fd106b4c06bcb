package checkpoint

import (
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/replication/mirror"
	"vmctl/store/bubbletest"
)

func TestDisksSettleOnlyAfterManyWrites(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		p := &Protector{replicator: new(mirror.Replicator)}
		syncs := 0
		duringSync := func() {}
		image := filepath.Join(t.TempDir(), "disk")
		p.config.DiskFiles = func() []string {
			syncs++
			duringSync()
			return []string{image}
		}
		expect := func(load string, wantSyncs int, wantWait time.Duration) {
			t.Helper()
			syncs = 0
			began := time.Now()
			release := p.settleDisks(t.Context())
			waited := time.Since(began)
			if release != nil {
				release()
			}
			p.serving.Wait()
			if syncs != wantSyncs || waited != wantWait {
				t.Errorf("%s: %d syncs in %v, want %d in %v", load, syncs, waited, wantSyncs, wantWait)
			}
		}

		expect("at rest", 0, 0)
		p.onDiskWrite(0, 0, 4096)
		expect("one commit", 0, 0)
		p.onDiskWrite(0, 0, 8<<20)
		expect("a burst", 1, 0)

		p.onDiskWrite(0, 0, 8<<20)
		duringSync = func() {
			p.onDiskWrite(0, 0, 4<<20)
			duringSync = func() {}
		}
		expect("the guest fills its queue", 2, 0)

		p.onDiskWrite(0, 0, 8<<20)
		duringSync = func() { <-time.After(time.Minute) }
		expect("the drive hangs", 1, settleTimeout)
	})
}
