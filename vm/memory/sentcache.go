package memory

import (
	"fmt"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// A guest usually changes a few bytes of a page, again and again. Like QEMU's XBZRLE cache, a sentCache
// remembers what the destination has of recently sent pages, so that only their changed lines are sent.
// A line travels with its content, not as a difference, so applying it twice is harmless.

const (
	lineSize  = 128
	pageLines = PageSize / lineSize
	// cacheLifetime is for how many calls of Encode a cached page keeps its slot against another page.
	cacheLifetime = 2
)

// SentCacheSize returns the most memory that the cache of sent pages takes for a guest with this much RAM.
func SentCacheSize(ram int64) int64 {
	return min(max(ram/64, 8<<20), 64<<20, ram) / PageSize * PageSize
}

// sentCache is direct-mapped. Its memory is outside the Go heap, and a slot is allocated on first use.
type sentCache struct {
	data      []byte
	slots     []cacheSlot // nil while the cache is empty
	round     uint32
	allocated atomic.Int64
}

type cacheSlot struct {
	page  uint64
	round uint32 // when the page was last sent; 0 if the slot was never used
	valid bool
}

func newSentCache(ram int64) (*sentCache, error) {
	data, err := unix.Mmap(-1, 0, int(SentCacheSize(ram)), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE)
	if err != nil {
		return nil, fmt.Errorf("reserve address space for the cache of sent pages: %w", err)
	}
	_ = unix.Madvise(data, unix.MADV_NOHUGEPAGE) // an idle guest uses few, scattered slots
	return &sentCache{data: data}, nil
}

func (c *sentCache) beginRound() {
	if c.slots == nil {
		c.slots = make([]cacheSlot, len(c.data)/PageSize)
	}
	c.round = max(c.round+1, 1)
}

// replace records that the destination is about to get content. If the cache knows what the destination
// has now, replace returns a bitmap of the lines that differ.
func (c *sentCache) replace(page uint64, content []byte) (changed uint64, known bool) {
	index := page % uint64(len(c.slots))
	slot, cached := &c.slots[index], c.data[index*PageSize:][:PageSize]
	known = slot.valid && slot.page == page
	switch {
	case known:
		for line := range pageLines {
			if *(*[lineSize]byte)(cached[line*lineSize:]) != *(*[lineSize]byte)(content[line*lineSize:]) {
				changed |= 1 << line
			}
		}
	case slot.valid && c.round-slot.round < cacheLifetime:
		return 0, false
	case slot.round == 0:
		c.allocated.Add(PageSize)
	}
	*slot = cacheSlot{page, c.round, true}
	copy(cached, content)
	return changed, known
}

func (c *sentCache) forget(page uint64) {
	if c.slots == nil {
		return
	}
	if slot := &c.slots[page%uint64(len(c.slots))]; slot.page == page {
		slot.valid = false
	}
}

// drop forgets all pages and frees their memory.
func (c *sentCache) drop() {
	if c.slots != nil {
		c.slots = nil
		c.allocated.Store(0)
		_ = unix.Madvise(c.data, unix.MADV_DONTNEED) // cannot fail for this mapping
	}
}
