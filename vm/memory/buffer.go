package memory

import (
	"errors"
	"fmt"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// DirtyPageBuffer holds changed pages until they are sent. Copying a page again reuses its slot. The
// buffer's memory is outside the Go heap and is allocated on first use.
type DirtyPageBuffer struct {
	pages     *PageSet
	slots     map[uint64]int // page number to offset in data; a page without a slot is all zeros
	data      []byte
	used      int
	warm      int // recent peak of used; this much memory stays allocated
	allocated atomic.Int64
	sent      *sentCache
}

func newBuffer(image *Image) (*DirtyPageBuffer, error) {
	data, err := unix.Mmap(-1, 0, int(image.Size()), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE)
	if err != nil {
		return nil, fmt.Errorf("reserve address space for the dirty page buffer: %w", err)
	}
	sent, err := newSentCache(image.Size())
	if err != nil {
		return nil, errors.Join(err, unix.Munmap(data))
	}
	return &DirtyPageBuffer{pages: NewPageSet(image.PageCount()), slots: map[uint64]int{}, data: data, sent: sent}, nil
}

// Pages returns the set of pages in the buffer.
func (b *DirtyPageBuffer) Pages() *PageSet { return b.pages }

// UsedBytes returns how many bytes the buffered pages occupy. Zero pages occupy none.
func (b *DirtyPageBuffer) UsedBytes() int64 { return int64(b.used) }

// AllocatedBytes returns how many bytes of memory the buffer has allocated. It is safe for concurrent
// use.
func (b *DirtyPageBuffer) AllocatedBytes() int64 { return b.allocated.Load() }

// CachedBytes returns how many bytes of memory the cache of sent pages has allocated. It is safe for
// concurrent use.
func (b *DirtyPageBuffer) CachedBytes() int64 { return b.sent.allocated.Load() }

// DropSentCache frees the cache of sent pages. Each page is then sent whole once.
func (b *DirtyPageBuffer) DropSentCache() { b.sent.drop() }

// slot returns the slice to copy a page into, or nil for a zero page that has no slot.
func (b *DirtyPageBuffer) slot(page uint64, zero bool) []byte {
	offset, has := b.slots[page]
	if !has {
		if zero {
			return nil
		}
		offset, b.used = b.used, b.used+PageSize
		b.slots[page] = offset
		b.allocated.Store(max(b.allocated.Load(), int64(b.used)))
	}
	return b.data[offset : offset+PageSize]
}

func (b *DirtyPageBuffer) page(page uint64) []byte {
	if offset, has := b.slots[page]; has {
		return b.data[offset : offset+PageSize]
	}
	return zeroPage[:]
}

// Reset empties the buffer.
func (b *DirtyPageBuffer) Reset() {
	if b.used > 16<<20 { // clearing a map costs time proportional to its peak size
		b.slots = map[uint64]int{}
	}
	clear(b.slots)
	b.pages.Reset()
	b.warm, b.used = max(b.warm, b.used), 0
}

// FreeUnused frees the memory that recent checkpoints have not used, and all unused memory above
// limit bytes. Retaining some memory avoids page faults during the next pause.
func (b *DirtyPageBuffer) FreeUnused(limit int64) {
	const step = 1 << 20
	b.warm = min(b.warm-b.warm/8, int(limit))
	keep := (max(b.warm, b.used) + step - 1) / step * step
	if allocated := int(b.allocated.Load()); allocated > keep {
		_ = unix.Madvise(b.data[keep:allocated], unix.MADV_DONTNEED) // cannot fail for this mapping
		b.allocated.Store(int64(keep))
	}
}

func (b *DirtyPageBuffer) close() error {
	b.allocated.Store(0)
	b.sent.drop()
	return errors.Join(unix.Munmap(b.data), unix.Munmap(b.sent.data))
}
