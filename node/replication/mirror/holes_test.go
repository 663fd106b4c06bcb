package mirror

import (
	"bytes"

	"vmctl/vm/nbd"
)

// BlockStatus reports the holes of the live disk at a granularity of 4 KiB, like QEMU.
func (l *liveDisk) BlockStatus(off, length int64) (extents []nbd.Extent, err error) {
	l.mu.Lock()
	end := min(off+length, int64(len(l.bytes)))
	for at := off; at < end; {
		next := min(at/4096*4096+4096, end)
		zero := len(bytes.Trim(l.bytes[at:next], "\x00")) == 0
		if n := len(extents); n > 0 && extents[n-1].Zero == zero {
			extents[n-1].Length += next - at
		} else {
			extents = append(extents, nbd.Extent{Length: next - at, Zero: zero})
		}
		at = next
	}
	l.mu.Unlock()
	if l.slow != nil {
		l.slow()
	}
	return extents, l.fail
}
