package memory

import "fmt"

// CheckDirtyTracking checks roughly the given number of bytes of the running guest's memory against
// their hashes. It reports whether it reached the end of memory, in which case the next call starts
// over. If a page has changed that the tracker reports as clean, CheckDirtyTracking returns
// ErrMissedWrite and disables the tracker. Every Copier of the guest then hashes all memory, which
// repairs its destination.
func (c *Copier) CheckDirtyTracking(maxBytes int64) (reachedEnd bool, err error) {
	r := newBlockReader(hashKey)
	defer r.release()
	for ; maxBytes > 0; maxBytes -= blockSize {
		block, err := c.hashes.nextUsed(c.image, c.auditNext)
		if err != nil {
			return false, err
		}
		if block == c.image.blocks() || c.all || !c.HasDirtyTracker() {
			c.auditNext = 0
			return true, nil
		}
		c.auditNext = block + 1
		if err := c.auditBlock(r, block); err != nil {
			return false, err
		}
	}
	return false, nil
}

// RestartDirtyTrackingCheck makes the next CheckDirtyTracking start at the first page.
func (c *Copier) RestartDirtyTrackingCheck() { c.auditNext = 0 }

func (c *Copier) auditBlock(r *blockReader, block uint64) error {
	known, suspects := c.hashes.of(block), c.pending.mask(block)&^c.pending.words[block]
	// Check twice, because the balloon may have been clearing a page during the first pass.
	for range 2 {
		differ, err := r.differing(c.image, block, suspects, known)
		if err != nil || differ == 0 {
			return err
		}
		// Query the tracker after the read, so that it includes every write that the read saw.
		suspects = differ &^ c.log.dirtyIn(c.cursor, block)
		for n := range bitsOf(suspects) {
			if r.sums[n] == zeroHash { // the balloon punches holes, which trackers do not see as writes
				c.log.MarkDirty(PageRun{block*blockPages + n, 1})
				suspects &^= 1 << n
			}
		}
	}
	for n := range bitsOf(suspects) {
		err := fmt.Errorf("%w (at %#x of the RAM file)", ErrMissedWrite, block*blockSize+n*PageSize)
		c.log.disableTracker(err)
		return err
	}
	return nil
}
