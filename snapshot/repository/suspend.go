package repository

// AbortKeepingPacks ends the writer like Abort, but retains the uploaded packs, as a crash would,
// so that the next writer of the same blocks reuses them. It is meant for long transfers that are
// retried. Prune removes packs that no snapshot has come to reference.
func (w *SnapshotWriter) AbortKeepingPacks() error {
	w.mu.Lock()
	if !w.ended {
		w.packer.waitForUploads()
		w.packsShared = true
	}
	w.mu.Unlock()
	return w.Abort()
}

// waitForUploads waits for the packs that are being uploaded, and discards the blocks that are not
// in such a pack.
func (p *packer) waitForUploads() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, b := range p.queue {
		<-b.done
	}
	p.queue = nil
	p.uploads.Wait()
}
