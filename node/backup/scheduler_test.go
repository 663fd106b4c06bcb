package backup

import (
	"testing"
	"time"
)

// TestFailingCopyDoesNotBlockOthers checks that one guest's permanent failure does not prevent the
// next guest's copy.
func TestFailingCopyDoesNotBlockOthers(t *testing.T) {
	b := newFixture(t)
	b.addDirectoryTarget("nas")
	b.must(b.queueCopy(t.Context(), b.addGuest("db").ID, "nas", b.snapshot("db", "first", randomBytes(1, 1<<16))))
	b.corrupt(b.dir, "snapshots/packs/*/*")
	disk := randomBytes(2, 1<<16)
	snap := b.snapshot("web", "first", disk)
	b.must(b.queueCopy(t.Context(), b.addGuest("web").ID, "nas", snap))
	worker := &targetWorker{Manager: b.Manager, retries: map[string]retryState{}}
	b.must(worker.runOnce(t.Context(), b.target("nas"), time.Now()))
	b.expectBackup("nas", snap, disk)
}
