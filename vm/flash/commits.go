package flash

import "sync"

// Firmware programs a flash byte by byte, and QEMU writes the byte's sector each time, so a flush after
// each write would take minutes. But firmware programs data into erased bytes, and then commits it by clearing bits in a state
// byte that it has programmed before. Only such a write counts as a flush.

const (
	// SectorSize is the length of the write with which QEMU stores a programmed byte.
	SectorSize = 512
	erasedByte = 0xff
)

// Commits recognizes the commits among the writes to a flash. It is safe for concurrent use.
type Commits struct {
	mu      sync.Mutex
	isKnown bool // the last write was to the sector at offset, which has this content
	offset  int64
	sector  [SectorSize]byte
}

// MayCommit takes the next write. The first one to a sector may be a commit, because the earlier content is unknown.
func (c *Commits) MayCommit(off int64, data []byte) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(data) != SectorSize { // an erasure, or QEMU writes its copy back
		c.isKnown = false
		return false
	}

	isCommit := !c.isKnown || c.offset != off
	for i, old := range c.sector {
		isCommit = isCommit || (old != erasedByte && old != data[i])
	}

	c.isKnown = true
	c.offset = off
	copy(c.sector[:], data)
	return isCommit
}
