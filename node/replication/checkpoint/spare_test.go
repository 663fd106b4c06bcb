package checkpoint

import (
	"errors"
	"testing"
	"time"

	"vmctl/store/needtest"
	"vmctl/vm/host"
	"vmctl/vm/memory"
)

func TestQuietGuestRecoversFromAFullBuffer(t *testing.T) {
	g, p := newAttachedGuest(t, 34<<20) // overflows by no more than convergedPages
	p.config.Memory = fixedMemory(0)
	g.checkpoint(t, p)
	needtest.That(t, p.copy.HasDirtyTracker(), "userfaultfd")

	g.dirtyAll()
	p.copy.CollectDirty()
	_, err := p.copy.FillBuffer(t.Context(), p.bufferLimit(), 1)
	if err != nil {
		t.Fatal(err)
	}

	g.checkpoint(t, p)
	g.requireReplicated(t)
}

// The host's memory is not measured again between pre-copy and the pause.
func TestSpareMemoryIsSpentOnce(t *testing.T) {
	const spare = 36 << 20
	g, p := newAttachedGuest(t, 64<<20)
	g.checkpoint(t, p)

	budget := host.NewCheckpointRAMBudget(0)
	budget.UpdateAndPickCopyToEvict(time.Now(), spare-p.PageBufferBytes(), nil)
	p.config.Memory = fakeMemory{spare: func() int64 { return budget.AllowedGrowthBytes("g", false, time.Now()) }, spend: budget.Spend}

	for at := 0; at < 24<<20; at += memory.PageSize {
		g.ram[at]++
	}
	p.lastPrecopy.changed = unknownPages
	g.beforePause = g.dirtyAll
	_, err := p.checkpoint(t.Context())
	if !errors.Is(err, errOverflow) {
		t.Errorf("got %v, want an overflow", err)
	}

	const slack = 8 << 20 // each thread finishes its block
	held := p.PageBufferBytes()
	if held > spare+slack {
		t.Errorf("the buffer takes %d MiB of %d", held>>20, spare>>20)
	}
}
