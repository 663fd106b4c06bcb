package checkpoint

import (
	"context"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// QEMU's "stop" command syncs the guest's disks, so any dirty page cache lengthens the pause.

const (
	// longPass is the duration of a pre-copy pass after which the disks' page cache is written back
	// again. In that time a guest can dirty enough page cache to lengthen a pause.
	longPass = 20 * time.Millisecond
	// writeBehindTimeout is how long a checkpoint waits for a slow disk before it pauses the guest
	// anyway.
	writeBehindTimeout = 5 * time.Second
)

// writeBehind writes back the dirty page cache of the guest's disks while the guest is still
// running.
func (p *Protector) writeBehind(ctx context.Context) {
	if p.config.DiskFiles == nil || !p.writing.CompareAndSwap(false, true) {
		return
	}
	done := make(chan struct{})
	p.serving.Go(func() {
		defer close(done)
		defer p.writing.Store(false)
		for range 3 {
			began := time.Now()
			for _, path := range p.config.DiskFiles() {
				writeBackFile(path, unix.SYNC_FILE_RANGE_WRITE_AND_WAIT)
			}
			if time.Since(began) < longPass {
				return
			}
		}
	})
	ctx, cancel := context.WithTimeout(ctx, writeBehindTimeout)
	defer cancel()
	select {
	case <-done:
	case <-ctx.Done():
	}
}

// startWriteBack starts to write the disks' page cache back, so that a guest's flush keeps the drives of both
// hosts busy at once. It does not wait: a drive that hangs must hang QEMU, where that is detected.
func (p *Protector) startWriteBack() {
	if p.config.DiskFiles == nil || !p.startingWriteBack.CompareAndSwap(false, true) {
		return
	}
	p.serving.Go(func() {
		defer p.startingWriteBack.Store(false)
		for _, path := range p.config.DiskFiles() {
			writeBackFile(path, unix.SYNC_FILE_RANGE_WRITE)
		}
	})
}

// writeBackFile writes back a file's dirty page cache, which costs nothing for a clean file. It
// ignores errors, because QEMU's own sync still reports them.
func writeBackFile(path string, flags int) {
	file, err := os.Open(path)
	if err != nil {
		return
	}
	defer file.Close()
	_ = unix.SyncFileRange(int(file.Fd()), 0, 0, flags)
}
