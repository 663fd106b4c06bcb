//go:build long

package mirror

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

// The resync does not read the holes of a thin disk, yet makes the replica equal there, even while
// the guest writes into them.
func TestHolesAreNotRead(t *testing.T) {
	for seed := range seeds() {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			bubbletest.Test(t, func(t *testing.T) { holesAreNotRead(t, seed) })
		})
	}
}

func holesAreNotRead(t *testing.T, seed uint64) {
	random := rand.New(rand.NewPCG(seed, 6))
	size := 40<<20 + random.IntN(100_000)
	g := newRig(t, size, func(o *Options) { o.AckTimeout = 50 * time.Millisecond })
	var read atomic.Int64
	for i, l := range g.live {
		clear(l.bytes[2<<20:])
		l.slow = func() { time.Sleep(time.Millisecond) }
		l.reads = &read
		junk := bytes.Repeat([]byte{7}, 1+random.IntN(3<<20))
		_, err := g.replicas[names[i]].WriteAt(junk, int64(3<<20+random.IntN(30<<20)))
		must(t, err)
	}
	g.attach()
	if seed%2 == 0 {
		g.runWriters(random, size, 20) // four writers, during the resync
	}
	g.waitInSync(t)
	must(t, g.checkEqual())
	if limit := int64(len(g.live) * 4 << 20); seed%2 == 1 && read.Load() > limit {
		t.Errorf("%d bytes were read from disks with %d bytes of data", read.Load(), limit)
	}
	g.stop()
}
