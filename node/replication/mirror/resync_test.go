package mirror

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"vmctl/store/bubbletest"
	"vmctl/store/sparse"
)

// The replica ends up equal to the disk even though the guest writes during a slow resync and links
// are cut and reattached. The test runs on synctest's fake clock, so a slow machine cannot time out
// a link.
func TestReplicaEqualsTheDiskWhateverHappens(t *testing.T) {
	for seed := range seeds() {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			bubbletest.Test(t, func(t *testing.T) { runRandomLinkCuts(t, seed) })
		})
	}
}

// seeds returns the number of random scenarios to run. The race detector runs a few, and make
// sim-long runs all.
func seeds() uint64 {
	if underRace {
		return 3
	}
	return 8
}

func runRandomLinkCuts(t *testing.T, seed uint64) {
	random := rand.New(rand.NewPCG(seed, 3))
	size := 3<<20 + random.IntN(100_000)
	g := newRig(t, size, func(o *Options) { o.AckTimeout = 50 * time.Millisecond })
	for _, l := range g.live {
		l.slow = func() { time.Sleep(time.Millisecond) }
	}
	for range 3 {
		c := g.attach()
		g.runWriters(random, size, 60) // four writers, during the resync
		if random.IntN(2) == 0 {
			g.waitInSync(t)
			must(t, g.checkEqual())
		}
		cut := make(chan struct{})
		go func() {
			defer close(cut)
			time.Sleep(time.Duration(random.IntN(3000)) * time.Microsecond)
			c.cut()
		}()
		g.runWriters(rand.New(rand.NewPCG(seed, 4)), size, 60) // while the link is cut
		<-cut
	}
	g.attach()
	g.runWriters(random, size, 30)
	g.waitInSync(t)
	must(t, g.checkEqual())
	g.stop()
}

// waitInSync waits for the InSync phase, and reattaches only after the last link has ended.
// Attaching earlier would replace a link that is merely slow to start.
func (g *replicationFixture) waitInSync(t *testing.T) {
	t.Helper()
	eventually(t, "in sync", func() bool {
		s := g.owner.State()
		select {
		case <-g.last.attachDone:
			g.attach()
			time.Sleep(10 * time.Millisecond)
		default:
		}
		return s.Phase == InSync
	})
}

// runWriters runs four concurrent writers. Each uses its own 1 KiB stripes, because a real guest
// does not overlap its in-flight writes either.
func (g *replicationFixture) runWriters(random *rand.Rand, size, writes int) {
	var all sync.WaitGroup
	for guest := range 4 {
		mine := rand.New(rand.NewPCG(random.Uint64(), 5))
		all.Go(func() {
			for range writes {
				stripe := mine.IntN(size/1024/4)*4 + guest
				if mine.IntN(2) == 0 {
					stripe = 4*mine.IntN(8) + guest // concentrate writes in one small area
				}
				off := stripe * 1024
				p := bytes.Repeat([]byte{byte(mine.Uint32())}, 1+mine.IntN(min(1024, size-off)))
				if err := g.write(mine.IntN(2), p, int64(off)); err != nil {
					g.t.Errorf("write: %v", err)
				}
				time.Sleep(time.Duration(mine.IntN(100)) * time.Microsecond)
			}
		})
	}
	all.Wait()
}

// A resync batch records exactly the ranges that the guest wrote, even when it has to merge them.
func TestTouchedIsExact(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	b := &batch{disk: 1, off: batchSize, length: batchSize}
	l := &link{batches: map[*batch]struct{}{b: {}}}
	touched := make([]bool, batchSize)
	for range 3 * mergeThreshold {
		disk, off, length := random.IntN(2), int64(random.IntN(3*batchSize)), int64(1+random.IntN(3000))
		l.touch(disk, off, length)
		for at := off; at < off+length && disk == 1; at++ {
			if at >= b.off && at < b.off+b.length {
				touched[at-b.off] = true
			}
		}
	}
	left := make([]bool, batchSize)
	for _, s := range sparse.Between(b.off, b.off+b.length).Without(sparse.Merge(b.touched)) {
		for at := s.Start; at < s.End; at++ {
			left[at-b.off] = true
		}
	}
	for i := range touched {
		if touched[i] == left[i] {
			t.Fatalf("byte %d: touched %v, left over %v", i, touched[i], left[i])
		}
	}
}

func TestResyncBitmap(t *testing.T) {
	w := newResyncBitmap([]Disk{{Size: batchSize*70 + 1}, {Size: 5}})
	must(t, w.addAll())
	if added, err := w.add(0, batchSize-1, 2); added != 0 || err != nil { // already dirty
		t.Fatalf("%d bytes added twice, %v", added, err)
	}
	var bytes int64
	for !w.isClean() {
		disk, off, length, ok := w.take()
		if !ok || off%chunkSize != 0 || length > batchSize {
			t.Fatalf("took %d bytes at %d, %t, with %d to do", length, off, ok, w.todo)
		}
		bytes += length
		w.done(disk, off, length, nil)
	}
	if bytes != batchSize*70+6 || w.dirtyBytes != 0 {
		t.Fatalf("%d bytes taken, %d left", bytes, w.dirtyBytes)
	}
	if added, _ := w.add(0, batchSize-1, 2); added != 2*chunkSize || w.todo != 2 || w.isClean() {
		t.Fatalf("a range across two batches: %d bytes added, %d to do", added, w.todo)
	}
	disk, off, length, ok := w.take()
	if disk != 0 || off != batchSize-chunkSize || length != chunkSize || !ok {
		t.Fatalf("took %d %d %d", disk, off, length)
	}
	// A chunk that is queued again during its comparison stays dirty.
	if added, _ := w.add(0, off, 1); added != 0 || w.todo != 2 {
		t.Fatalf("%d bytes added, %d to do", added, w.todo)
	}
	w.done(disk, off, length, nil)
	if w.todo != 2 || w.dirtyBytes != 2*chunkSize {
		t.Fatalf("%d to do, %d bytes left", w.todo, w.dirtyBytes)
	}
	// A chunk in two active batches stays dirty until the second batch is done.
	_, _, _, _ = w.take()
	w.done(disk, off, length, []sparse.Range{sparse.Between(off, off+length)})
	if w.dirtyBytes != 2*chunkSize {
		t.Fatalf("%d bytes left", w.dirtyBytes)
	}
	w.active++
	w.requeue(disk, off, length)
	if w.todo != 2 || w.dirtyBytes != 2*chunkSize || w.active != 0 {
		t.Fatalf("after a failure %d to do, %d bytes left", w.todo, w.dirtyBytes)
	}
}
