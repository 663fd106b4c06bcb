package memory

import "fmt"

// CheckDirtyTracking looks for guest writes that the dirty page tracker has missed, by hashing
// about maxBytes more of the guest's memory. After the end of memory, the next call starts over. If
// a supposedly clean page has changed, CheckDirtyTracking returns ErrMissedWrite and disables the
// tracker. From then on every IncrementalRAMCopier of the guest hashes all memory, which also finds the missed
// pages.
func (c *IncrementalRAMCopier) CheckDirtyTracking(maxBytes int64) (reachedEnd bool, err error) {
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
func (c *IncrementalRAMCopier) RestartDirtyTrackingCheck() { c.auditNext = 0 }

func (c *IncrementalRAMCopier) auditBlock(r *blockReader, block uint64) error {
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
