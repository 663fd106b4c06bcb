package attachments

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"syscall"
	"time"

	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/service/snapshots"
	"vmctl/vm/nbd"
	"vmctl/vm/specs"
)

// readTimeout is short, because every pause of the guest waits for the reads in progress.
const readTimeout = 15 * time.Second

// attachedDevice implements nbd.Device. Unlike the guest's own disks, it reports an error rather than wait.
type attachedDevice struct {
	*Attacher
	ctx   context.Context
	guest *guest.Guest
	disk  specs.Attachment

	opening chan struct{}                        // full while a read opens the disk; unlike a mutex, it lets the other reads give up
	reader  atomic.Pointer[snapshots.DiskReader] // nil until the first read, and after a failure
}

func newDevice(ctx context.Context, at *Attacher, g *guest.Guest, disk specs.Attachment) *attachedDevice {
	return &attachedDevice{Attacher: at, ctx: ctx, guest: g, disk: disk, opening: make(chan struct{}, 1)}
}

func (d *attachedDevice) Size() int64 { return int64(d.disk.Size) }

func (d *attachedDevice) ReadAt(p []byte, offset int64) (_ int, err error) {
	ctx, cancel := context.WithTimeout(d.ctx, readTimeout)
	defer cancel()
	for attempt := 0; attempt < 2 && ctx.Err() == nil; attempt++ { // a connection may have been lost since the last read
		var reader *snapshots.DiskReader
		if reader, err = d.get(ctx); err == nil {
			if err = reader.Read(ctx, p, offset); err == nil {
				return len(p), nil
			}
			d.drop(reader)
		}
	}
	if d.ctx.Err() != nil { // QEMU repeats the request to the next agent
		return 0, nbd.ErrCloseWithoutReply
	}
	text := fmt.Sprintf("%s cannot read its attached disk %s: %s", d.guest.Name(), d.disk.Name, events.JoinLines(fmt.Sprint(err)))
	d.Journal.RecordThrottled(events.Warning, "attached-disk-failed", d.guest.Name(), text)
	return 0, errors.Join(syscall.EIO, err)
}

// get opens the disk within a read's deadline.
func (d *attachedDevice) get(read context.Context) (*snapshots.DiskReader, error) {
	select {
	case d.opening <- struct{}{}:
		defer func() { <-d.opening }()
	case <-read.Done():
		return nil, read.Err()
	}
	if reader := d.reader.Load(); reader != nil {
		return reader, nil
	}
	ctx, cancel := context.WithCancel(d.ctx) // the reader may keep it
	release := context.AfterFunc(read, cancel)
	opened, err := d.open(ctx, d.disk)
	if release(); err != nil {
		cancel()
		return nil, err
	}
	reader := &snapshots.DiskReader{Read: opened.Read, Close: func() { opened.Close(); cancel() }}
	d.reader.Store(reader)
	return reader, nil
}

func (d *attachedDevice) drop(reader *snapshots.DiskReader) {
	if reader != nil && d.reader.CompareAndSwap(reader, nil) {
		reader.Close()
	}
}

func (*attachedDevice) WriteAt([]byte, int64) (int, error) { return 0, syscall.EPERM }
func (*attachedDevice) Discard(int64, int64, bool) error   { return syscall.EPERM }
func (*attachedDevice) Flush() error                       { return nil }
