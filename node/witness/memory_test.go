package witness

import (
	"math"
	"os"
	"os/exec"
	"runtime"
	"runtime/debug"
	"slices"
	"testing"
	"time"
)

// TestTrimWhileIdle checks that memory is trimmed while the witness is idle, and that activity
// restarts the wait and removes the memory limit.
func TestTrimWhileIdle(t *testing.T) {
	defer clearMemoryLimit()
	var calls []bool
	now := time.Now()
	p := &loop{trim: func(first bool) { calls = append(calls, first); debug.SetMemoryLimit(1 << 40) }}
	sweep := func(n int) {
		for range n {
			now = now.Add(time.Second)
			p.sweep(now)
		}
	}
	limited := func() bool { return debug.SetMemoryLimit(-1) != math.MaxInt64 }
	sweep(idleSweeps - 1)
	if len(calls) > 0 {
		t.Fatal("tidied too soon")
	}
	sweep(1 + 2*idleSweeps)
	if !slices.Equal(calls, []bool{true, false, false}) || !limited() {
		t.Fatalf("calm: %v", calls)
	}
	for name, disturb := range map[string]func(){
		"a new link":          func() { p.changed = true },
		"unfinished messages": func() { p.buffered = smallReadSize + 1 },
	} {
		calls = nil
		disturb()
		sweep(1)
		if limited() {
			t.Errorf("%s: the limit stays", name)
		}
		p.buffered = 0
		sweep(idleSweeps - 1)
		if len(calls) > 0 {
			t.Errorf("%s: tidied too soon after it", name)
		}
		sweep(1)
		if !slices.Equal(calls, []bool{true}) || !limited() {
			t.Errorf("after %s: %v", name, calls)
		}
	}
}

var ballast []byte

// TestTightenedHeap checks that setMemoryLimit makes the collector run after little heap growth. It
// compares the GC targets, because the actual overshoot depends on scheduling.
func TestTightenedHeap(t *testing.T) {
	// Run in a separate process, because goroutines of earlier tests may still use this heap.
	const alone = "VMCTL_TEST_OWN_HEAP"
	if os.Getenv(alone) == "" {
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestTightenedHeap$")
		child.Env = append(os.Environ(), alone+"=1")
		if out, err := child.CombinedOutput(); err != nil {
			t.Errorf("%v: %s", err, out)
		}
		return
	}
	defer clearMemoryLimit()
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	ballast = make([]byte, 16<<20)
	defer func() { ballast = nil }()
	gcHeadroom := func() uint64 {
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return m.NextGC - min(m.NextGC, m.HeapAlloc)
	}
	debug.FreeOSMemory()
	loose := gcHeadroom()
	setMemoryLimit()
	if tight := gcHeadroom(); tight > loose/3 || tight < 1<<20 {
		t.Errorf("with 16 MiB in use there is room for %d bytes of garbage, tightened for %d", loose, tight)
	}
}
