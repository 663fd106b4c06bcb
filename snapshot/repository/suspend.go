package repository

// AbortKeepingPacks is like Abort, but leaves the uploaded pack files in the backend. When a long
// transfer is retried, the next writer reuses their blocks instead of uploading them again. Prune
// removes the packs if no snapshot references them by then.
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
