package mirror

import "sync"

// A flash has no flush command. Firmware programs it byte by byte, and QEMU writes the byte's sector each time, so a flush after
// each write would take minutes. But firmware programs data into erased bytes, and then commits it by clearing bits in a state
// byte that it has programmed before. Only such a write counts as a flush.

const (
	flashSectorSize = 512
	erasedByte      = 0xff
)

// flashCommits recognizes the commits among the writes to a flash. It is safe for concurrent use.
type flashCommits struct {
	mu      sync.Mutex
	isKnown bool // the last write was to the sector at offset, which has this content
	offset  int64
	sector  [flashSectorSize]byte
}

// mayCommit takes the next write. The first one to a sector may be a commit, because the earlier content is unknown.
func (f *flashCommits) mayCommit(off int64, data []byte) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(data) != flashSectorSize { // an erasure, or QEMU writes its copy back
		f.isKnown = false
		return false
	}

	isCommit := !f.isKnown || f.offset != off
	for i, old := range f.sector {
		isCommit = isCommit || (old != erasedByte && old != data[i])
	}

	f.isKnown = true
	f.offset = off
	copy(f.sector[:], data)
	return isCommit
}
