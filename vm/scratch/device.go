package scratch

import (
	"errors"
	"fmt"
	"io"
	"sync"
	"time"
)

// ClusterSize is the unit in which QEMU's backup job copies to a target that has no clusters of its own.
const ClusterSize = 64 << 10

// writeTimeout is how long a guest's write waits for the scratch file.
const writeTimeout = 3 * time.Second

// errIncomplete fails the reads of a disk whose writes may have passed without a copy.
var errIncomplete = errors.New("the old content of the disk is incomplete")

// storage is a sparse file of the disk's size.
type storage interface {
	io.ReaderAt
	io.WriterAt
}

// device holds the saved clusters of one disk, at their offsets in the disk. It implements nbd.Device,
// and reports exactly those clusters as data, even if they hold zeros.
type device struct {
	size   int64
	file   storage
	giveUp func(error) // ends the server

	mu           sync.Mutex // never held during I/O
	saved        clusterSet
	isIncomplete bool
}

func newDevice(size int64, file storage, giveUp func(error)) *device {
	return &device{size: size, file: file, giveUp: giveUp, saved: newClusterSet(size / ClusterSize)}
}

func (d *device) Size() int64 { return d.size }

// Flush does nothing, because a view does not outlive its server.
func (d *device) Flush() error { return nil }

func (d *device) ReadAt(p []byte, off int64) (int, error) {
	n, err := d.file.ReadAt(p, off)
	if err != nil {
		d.fail(err)
	}
	return n, err
}

func (d *device) WriteAt(p []byte, off int64) (int, error) {
	timer := time.AfterFunc(writeTimeout, func() { d.fail(fmt.Errorf("a write took more than %v", writeTimeout)) })
	defer timer.Stop()

	n, err := d.file.WriteAt(p, off)
	if err != nil {
		d.fail(err)
		return n, err
	}
	return n, d.markSaved(off, int64(len(p)))
}

// Discard saves clusters of zeros. QEMU sends each cluster once, so the file still has a hole there.
func (d *device) Discard(off, length int64, _ bool) error { return d.markSaved(off, length) }

func (d *device) markSaved(off, length int64) error {
	end := off + length
	if off%ClusterSize != 0 || (end%ClusterSize != 0 && end != d.size) {
		err := fmt.Errorf("QEMU has sent a part of a cluster: %d bytes at %d", length, off)
		d.fail(err)
		return err
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	for at := off; at < end; at += ClusterSize {
		d.saved.add(at / ClusterSize)
	}
	return nil
}

// NextDataRange implements nbd.SparseDevice.
func (d *device) NextDataRange(from int64) (start, end int64, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.isIncomplete {
		return 0, 0, errIncomplete
	}

	first, last, found := d.saved.nextRun(from / ClusterSize)
	if !found {
		return 0, 0, io.EOF
	}
	return max(from, first*ClusterSize), min(d.size, last*ClusterSize), nil
}

// markIncomplete must be called before QEMU can learn that a cluster was not saved.
func (d *device) markIncomplete() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.isIncomplete = true
}

func (d *device) fail(err error) {
	d.markIncomplete()
	d.giveUp(err)
}
