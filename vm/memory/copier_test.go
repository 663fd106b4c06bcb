package memory

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"testing"

	"golang.org/x/sys/unix"
)

// exactTracker is a fake DirtyPageTracker that compares the memory with its own copy. It does not
// report the pages in its blind field.
type exactTracker struct {
	g      *guest
	clean  []byte
	blind  map[uint64]bool
	fails  error
	opened int
	open   bool
}

func (e *exactTracker) Name() string { return "exact" }
func (e *exactTracker) Close() error { e.open = false; return nil }

func (e *exactTracker) Peek(first, end uint64, add func(first, count uint64)) error {
	for page := first; page < min(end, uint64(len(e.clean)/PageSize)); page++ {
		if !e.blind[page] && !bytes.Equal(e.g.page(int(page)), e.clean[page*PageSize:][:PageSize]) {
			add(page, 1)
		}
	}
	return e.fails
}

func (e *exactTracker) Collect(add func(first, count uint64)) error {
	defer copy(e.clean, e.g.ram)
	return e.Peek(0, math.MaxUint64, add)
}

// newTrackedGuest returns a guest, its tracker, its dirty log, and a list that collects the log's
// fallback reasons.
func newTrackedGuest(t *testing.T, size int) (*guest, *exactTracker, *DirtyLog, *[]error) {
	g, reasons := newGuest(t, size), &[]error{}
	e := &exactTracker{g: g, blind: map[uint64]bool{}}
	log := NewDirtyLog(uint64(size/PageSize), func() (DirtyPageTracker, error) {
		e.clean, e.open = slices.Clone(g.ram), true
		e.opened++
		return e, nil
	}, func(reason error) { *reasons = append(*reasons, reason) })
	return g, e, log, reasons
}

// deliver copies the buffered pages into to and resets the buffer.
func deliver(c *IncrementalRAMCopier, to []byte) {
	for run := range c.buffer.pages.Runs() {
		for page := run.First; page < run.First+run.Count; page++ {
			copy(to[page*PageSize:], c.buffer.page(page))
		}
	}
	c.buffer.Reset()
}

func TestCopierReadsOnlyDirtyPages(t *testing.T) {
	g, _, log, _ := newTrackedGuest(t, 4<<20)
	scribble(rand.New(rand.NewPCG(1, 1)), g.ram, 500)
	c := g.newCopier(t, log)
	catchUp(t, c)
	c.buffer.Reset()
	g.page(7)[1]++
	g.page(900)[2]++
	if stats := catchUp(t, c); stats.PagesRead != 2 || stats.PagesChanged != 2 {
		t.Errorf("after two writes: %+v", stats)
	}
	// CollectDirtyWhilePaused does not reset the tracker, so the same pages are read again but not
	// sent again.
	c.buffer.Reset()
	if stats := catchUp(t, c); stats.PagesRead != 2 || stats.PagesChanged != 0 || c.buffer.pages.Len() != 0 {
		t.Errorf("after no write: %+v", stats)
	}
}

func TestCopierSkipsHoles(t *testing.T) {
	g := newGuest(t, 64<<30)
	g.ram[40<<30] = 1
	if stats := catchUp(t, g.newCopier(t, nil)); stats.PagesRead > 512 || stats.PagesChanged != 1 {
		t.Errorf("one page of 64 GiB is in use: %+v", stats)
	}
	if used, err := AllocatedBytes(g.path); err != nil || used > hugePageSize {
		t.Errorf("reading has allocated %d bytes: %v", used, err)
	}
}

func TestBufferIsBoundedAndFreed(t *testing.T) {
	const size, limit = 16 << 20, 2 << 20
	for _, g := range []*guest{newGuest(t, size), newGuestOnDisk(t, size)} {
		scribble(rand.New(rand.NewPCG(2, 2)), g.ram, 8000)
		c, got := g.newCopier(t, nil), make([]byte, size)
		for c.CollectDirtyWhilePaused(); c.PendingPages() > 0; deliver(c, got) {
			if _, err := c.FillBuffer(t.Context(), limit, 2); err != nil || c.buffer.AllocatedBytes() > limit+2*blockSize {
				t.Fatalf("the buffer holds %d bytes: %v", c.buffer.AllocatedBytes(), err)
			}
		}
		if c.buffer.FreeUnused(0); !bytes.Equal(got, g.ram) || c.buffer.AllocatedBytes() != 0 {
			t.Errorf("the destination differs, or the buffer still holds %d bytes", c.buffer.AllocatedBytes())
		}
	}
}

func TestFailedFillLosesNothing(t *testing.T) {
	g := newGuest(t, 1<<20)
	g.page(200)[0] = 1
	c := g.newCopier(t, nil)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	c.CollectDirtyWhilePaused()
	if _, err := c.FillBuffer(ended, math.MaxInt64, 1); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	if err := os.Truncate(g.path, 1<<19); err != nil {
		t.Fatal(err)
	}
	if _, err := c.FillBuffer(t.Context(), math.MaxInt64, 1); !errors.Is(err, ErrWrongRAMSize) || !c.pending.Has(200) {
		t.Errorf("truncated RAM file: %v", err)
	}
}

func auditAll(c *IncrementalRAMCopier) error {
	_, err := c.CheckDirtyTracking(math.MaxInt64)
	return err
}

func TestAuditCatchesAMissedPage(t *testing.T) {
	g, tracker, log, reasons := newTrackedGuest(t, 4<<20)
	scribble(rand.New(rand.NewPCG(3, 3)), g.ram, 500)
	c, got := g.newCopier(t, log), make([]byte, len(g.ram))
	catchUp(t, c)
	deliver(c, got)
	g.page(5)[0]++
	if err := auditAll(c); err != nil {
		t.Fatalf("a page that is dirty counts as missed: %v", err)
	}
	tracker.blind[777] = true
	g.page(777)[0] = 99
	if catchUp(t, c); !errors.Is(auditAll(c), ErrMissedWrite) || len(*reasons) != 1 || tracker.open {
		t.Fatalf("the audit did not detect the missed page; fallbacks: %v", *reasons)
	}
	catchUp(t, c)
	if deliver(c, got); !bytes.Equal(got, g.ram) {
		t.Error("the fallback has not repaired the destination")
	}
	g.newCopier(t, log).CollectDirty()
	if now := log.TrackingStatus(); now.Name != TrackingByHashing || !errors.Is(now.Reason, ErrMissedWrite) || tracker.opened != 1 {
		t.Errorf("the tracker is trusted again: %+v", now)
	}
}

func TestAuditIgnoresBalloonedPages(t *testing.T) {
	g, tracker, log, _ := newTrackedGuest(t, 1<<20)
	g.page(9)[0], tracker.blind[9] = 1, true
	c, got := g.newCopier(t, log), make([]byte, len(g.ram))
	catchUp(t, c)
	deliver(c, got)
	if err := errors.Join(unix.Madvise(g.page(9), unix.MADV_REMOVE), auditAll(c)); err != nil {
		t.Fatal(err)
	}
	catchUp(t, c)
	if deliver(c, got); got[9*PageSize] != 0 {
		t.Error("the destination retains a ballooned page")
	}
}

func TestFailingTrackerFallsBack(t *testing.T) {
	for reason, wantFallbacks := range map[error]int{errors.New("broken"): 1, os.ErrProcessDone: 0} {
		g, tracker, log, reasons := newTrackedGuest(t, 1<<20)
		c := g.newCopier(t, log)
		catchUp(t, c)
		g.page(3)[0], tracker.blind[3], tracker.fails = 1, true, reason
		if stats := catchUp(t, c); stats.PagesChanged != 1 || len(*reasons) != wantFallbacks {
			t.Errorf("%v: %+v, told %v", reason, stats, *reasons)
		}
	}
}

// TestSpoolsAtRandom runs snapshots and a replica on one tracker. Each snapshot, applied to its
// base, must equal the memory at its pause, whether or not the tracker ran in between.
func TestSpoolsAtRandom(t *testing.T) {
	const size = 3<<20 + 5*PageSize
	for seed := range uint64(6) {
		rng := rand.New(rand.NewPCG(seed, 4))
		g, tracker, log, _ := newTrackedGuest(t, size)
		var replica *IncrementalRAMCopier
		if seed%2 == 0 {
			replica = g.newCopier(t, log)
		}
		replicated, stored := make([]byte, size), make([]byte, size)
		work := func() {
			if scribble(rng, g.ram, rng.IntN(10)); replica != nil && rng.IntN(2) == 0 {
				replica.CollectDirty()
				catchUp(t, replica)
				if deliver(replica, replicated); !bytes.Equal(replicated, g.ram) {
					t.Fatalf("seed %d: the replica differs", seed)
				}
			}
		}
		var last *SnapshotPageHashes
		for round := range 12 {
			work()
			spool, err := NewSnapshotSpool(g.image(t), log, SnapshotSpoolOptions{Dir: t.TempDir(), SpareMemory: int64(rng.IntN(2)) * size, Baseline: last})
			if err != nil {
				t.Fatal(err)
			}
			read := uint64(0)
			for range rng.IntN(3) {
				spool.CollectDirty()
				work()
				stats, err := spool.PreCopyPass(t.Context())
				if read += stats.PagesRead; err != nil {
					t.Fatal(err)
				}
				// The fake tracker cannot see a write that restores the content it last saw.
				spool.CollectDirty()
			}
			work()
			spool.CollectDirtyWhilePaused()
			stats, err := spool.CopyPendingPages(t.Context(), blockSize, 2)
			if read += stats.PagesRead; err != nil || last != nil && replica != nil && read > size/PageSize*3/4 {
				t.Fatalf("seed %d: %d pages were read: %v", seed, read, err)
			}
			content, baseline, err := spool.Finish(strconv.Itoa(round))
			if err != nil {
				t.Fatal(err)
			}
			log.fetch(&cursor{dirty: NewPageSet(log.pages)}, replica == nil, nil, NewPageSet(log.pages))
			if now := restore(t, content, stored); !bytes.Equal(now, g.ram) {
				t.Fatalf("seed %d: snapshot %d differs from the memory", seed, round)
			} else if rng.IntN(4) > 0 {
				last.Close()
				last, stored = baseline, now
			} else {
				baseline.Close()
			}
			if err := errors.Join(content.Close(), spool.Close()); err != nil || tracker.open != (replica != nil) {
				t.Fatalf("the tracker is open: %t; %v", tracker.open, err)
			}
		}
	}
}

// restore reads content the way a repository does: in complete units, and only where there is data.
func restore(t *testing.T, content *CapturedRAM, earlier []byte) []byte {
	t.Helper()
	runs, part := content.CopiedPageRuns()
	now := make([]byte, len(earlier))
	if part {
		copy(now, earlier)
	}
	for _, run := range runs {
		if run.First%unitPages != 0 {
			t.Fatalf("run %v starts inside a unit", run)
		}
		if _, err := content.ReadAt(now[run.First*PageSize:][:run.Count*PageSize], int64(run.First*PageSize)); err != nil {
			t.Fatal(err)
		}
	}
	for at := int64(0); !part; {
		start, end, err := content.NextDataRange(at)
		if err == io.EOF {
			break
		}
		if _, err := content.ReadAt(now[start:end], start); err != nil {
			t.Fatal(err)
		}
		at = end
	}
	return now
}

func (g *guest) snapshot(t *testing.T, since *SnapshotPageHashes) (*CapturedRAM, *SnapshotPageHashes) {
	t.Helper()
	image := g.image(t)
	spool, err := NewSnapshotSpool(image, NewAlwaysDirtyLog(image.PageCount()), SnapshotSpoolOptions{Baseline: since})
	if err != nil {
		t.Fatal(err)
	}
	catchUp(t, spool.IncrementalRAMCopier)
	content, baseline, err := spool.Finish("one")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = content.Close() })
	return content, baseline
}

func TestBaselineKnowsWhatChanged(t *testing.T) {
	g := newGuest(t, 2<<20)
	g.page(1)[0], g.page(100)[0] = 1, 1
	_, baseline := g.snapshot(t, nil)
	g.page(100)[0], g.page(500)[0] = 0, 1
	want := []PageRun{{96, unitPages}, {496, unitPages}}
	if changed, err := baseline.ChangedPages(t.Context(), g.image(t)); err != nil || !slices.Equal(slices.Collect(changed.Runs()), want) {
		t.Errorf("changed: %v, %v", slices.Collect(changed.Runs()), err)
	}
	part, _ := g.snapshot(t, baseline)
	if runs, _ := part.CopiedPageRuns(); !slices.Equal(runs, want) {
		t.Errorf("copied: %v", runs)
	}
	if _, err := part.ReadAt(make([]byte, 1), PageSize); !errors.Is(err, ErrPageNotCaptured) {
		t.Errorf("reading an uncopied page: got %v, want ErrNotCopied", err)
	}
}

func FuzzHashList(f *testing.F) {
	g := newGuest(f, 1<<20)
	g.page(70)[0] = 1
	c := g.newCopier(f, nil)
	list, err := c.image.ListPageHashes(PageHashSeed(), 0)
	if err != nil {
		f.Fatal(err)
	}
	f.Add(list.First, list.Next, list.Blocks)
	f.Fuzz(func(t *testing.T, first, next uint64, blocks []byte) {
		list := PageHashList{first, next, blocks}
		c.ResetToEmptyDestination()
		if _, err := c.ImportDestinationHashes(list); err != nil {
			return
		}
		if _, differed, _, err := c.VerifyDestinationHashes(list); err != nil || differed > 0 {
			t.Errorf("%d pages differ from the list that was adopted: %v", differed, err)
		}
	})
}

func TestZeroKeepsHugePages(t *testing.T) {
	g := newGuest(t, 4*hugePageSize)
	for i := range g.ram {
		g.ram[i] = 1
	}
	file, err := OpenWritableImage(g.path, 4*hugePageSize)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	file.huge = true
	const from, end = hugePageSize - PageSize, 2*hugePageSize + 3*PageSize
	if err := file.Zero(from, end-from); err != nil {
		t.Fatal(err)
	}
	if used, _ := AllocatedBytes(g.path); used != 3*hugePageSize {
		t.Errorf("%d bytes remain allocated, want three huge pages", used)
	}
	if zeros := bytes.Count(g.ram, []byte{0}); zeros != end-from || g.ram[from] != 0 || g.ram[end-1] != 0 {
		t.Errorf("%d bytes are zero", zeros)
	}
}
