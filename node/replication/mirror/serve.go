package mirror

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"sync"

	"vmctl/vm/flash"
	"vmctl/vm/nbd"
)

// NBDListeners holds the bound NBD sockets of a Replicator by path.
type NBDListeners map[string]net.Listener

// Listen binds the disks' sockets, replacing stale ones from a previous agent. QEMU can connect
// once Listen returns, and Serve answers. An agent that adopts a guest must listen before it uses
// QMP, because QEMU may hang until the socket is back.
func (r *Replicator) Listen() (NBDListeners, error) {
	listeners := NBDListeners{}
	for _, d := range r.opts.Disks {
		if listeners[d.Socket] != nil {
			continue
		}
		listener, err := ListenUnix(d.Socket)
		if err != nil {
			listeners.Close()
			return nil, fmt.Errorf("listen for the mirror of disk %s: %w", d.Name, err)
		}
		listeners[d.Socket] = listener
	}
	return listeners, nil
}

// ListenUnix binds a Unix socket for QEMU to connect to, replacing a stale one.
func ListenUnix(path string) (net.Listener, error) {
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	listener, err := net.Listen("unix", path)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(path, 0o666); err != nil { // QEMU runs as another user; the directory restricts access
		return nil, errors.Join(err, listener.Close())
	}
	return listener, nil
}

// Close closes the sockets. It is needed only if Serve is not called.
func (l NBDListeners) Close() {
	for _, listener := range l {
		listener.Close()
	}
}

// Serve serves QEMU's mirrors and runs the callbacks until ctx is canceled. It then ends the link
// and leaves in-flight writes unanswered, so that QEMU resends them to the next agent. Serve
// returns when shutdown is complete, and may be called only once.
func (r *Replicator) Serve(ctx context.Context, listeners NBDListeners) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := context.AfterFunc(ctx, r.close)
	defer stop()
	servers := map[string]map[string]nbd.Export{}
	for i, d := range r.opts.Disks {
		if servers[d.Socket] == nil {
			servers[d.Socket] = map[string]nbd.Export{}
		}
		servers[d.Socket][d.Name] = nbd.Export{Device: &device{r: r, index: i}, Exclusive: true, NoFlush: true, OnConnect: r.onConnect(i)}
		if d.RequestLog != "" {
			servers[d.Socket][d.RequestLog] = requestLog{r, i}.export()
		}
	}
	var running sync.WaitGroup
	failures := make(chan error, len(listeners))
	for path, listener := range listeners {
		server := nbd.NewServer(servers[path], r.log)
		if path == r.opts.Disks[0].Socket {
			r.server.Store(server)
		}
		running.Go(func() {
			if err := server.Serve(ctx, listener); err != nil {
				failures <- err
				cancel()
			}
		})
	}
	running.Go(func() { r.callbackLoop(ctx) })
	running.Wait()
	r.close()
	r.mu.Lock()
	l := r.newest
	r.mu.Unlock()
	if l != nil {
		<-l.exited
	}
	r.mu.Lock()
	r.bitmap.file.close() // the file remains for the next agent
	if r.opts.Ledger != nil {
		r.opts.Ledger.SetOutOfSync(r.outOfSync())
		r.opts.Ledger.SetAllWritesRecorded(r.mirrored)
	}
	r.mu.Unlock()
	close(failures)
	return <-failures
}

// onConnect returns the function to call when a QEMU mirror job connects to a disk's NBD export. An
// unexpected connection triggers a full resync, because guest writes may have been missed before
// it. After an agent restart that loaded the resync bitmap, each job is expected to reconnect once;
// see ResyncBitmapLoaded for the check that the agent must then make.
func (r *Replicator) onConnect(disk int) func() {
	return func() {
		r.log.Info("mirror connected", "disk", r.opts.Disks[disk].Name)
		r.mu.Lock()
		// With a ledger, the mirror jobs may connect freely while they are being started, because
		// QEMU's dirty bitmaps record the writes until then.
		expected := r.expected[disk] || r.opts.Ledger != nil && !r.mirrored && !r.loaded
		r.expected[disk] = false
		r.mu.Unlock()
		if expected {
			return
		}
		if err := r.RequestFullResync(); err != nil {
			r.log.Error("cannot record that a full resync is needed; it is skipped if this agent is killed now", "error", err)
		}
	}
}

// ResyncBitmapLoaded reports whether the resync bitmap was loaded from a previous agent's file, and
// returns the disks whose mirror jobs have not reconnected yet. The bitmap is valid only if those
// jobs are still healthy. The caller must check the jobs, and request a full resync if one has
// failed.
func (r *Replicator) ResyncBitmapLoaded() (loaded bool, unconnectedDisks []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i, d := range r.opts.Disks {
		if r.expected[i] {
			unconnectedDisks = append(unconnectedDisks, d.Name)
		}
	}
	return r.loaded, unconnectedDisks
}

// close rejects further writes and wakes the waiting ones.
func (r *Replicator) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return
	}
	r.closed = true
	if r.link != nil {
		r.link.abort(errClosed)
	}
	r.broadcast()
}

// device is one disk as an NBD target for QEMU's mirror.
type device struct {
	r     *Replicator
	index int
	flash flash.Commits
}

func (d *device) Size() int64 { return d.r.opts.Disks[d.index].Size }

// ReadAt is not supported: the mirror only writes, and QEMU owns the disk itself.
func (d *device) ReadAt([]byte, int64) (int, error) { return 0, nbd.ErrNotSupported }

func (d *device) WriteAt(p []byte, off int64) (int, error) {
	if err := d.write(off, int64(len(p)), p); err != nil {
		return 0, err
	}
	return len(p), nil
}

func (d *device) write(off, length int64, data []byte) error {
	flush := d.flushAfter(off, data)
	err := d.r.forward(d.index, off, length, data)
	if err != nil || flush == nil {
		return err
	}
	return flush()
}

// flushAfter returns what makes a write durable if it counts as a flush, and otherwise nil. It must see every write.
func (d *device) flushAfter(off int64, data []byte) func() error {
	switch {
	case d.r.opts.Disks[d.index].SyncFlash != nil && d.flash.MayCommit(off, data):
		return d.flushFlash
	case d.r.mustWriteThrough(d.index):
		return d.flushReplica
	}
	return nil
}

func (d *device) flushReplica() error { return d.r.flush(false) }

func (d *device) flushFlash() error {
	err := d.r.opts.Disks[d.index].SyncFlash()
	if err != nil { // an error would end the mirror job, although the replica is the better copy now
		d.r.log.Warn("cannot sync the UEFI variables", "error", err)
	}
	return d.flushReplica()
}

// StartWrite is the asynchronous form of WriteAt.
func (d *device) StartWrite(p []byte, off int64, done func(error)) {
	flush := d.flushAfter(off, p)
	if flush == nil {
		d.r.forwardAsync(d.index, off, p, done)
		return
	}
	d.r.forwardAsync(d.index, off, p, func(err error) {
		if err != nil {
			done(err)
			return
		}
		go func() { done(flush()) }() // the NBD server waits for done
	})
}

// Discard forwards a write of zeroes if zero is set. Otherwise the request is a TRIM, after which
// the disk's content depends on QEMU's block drivers, so the range is queued for resync.
func (d *device) Discard(off, length int64, zero bool) error {
	if zero {
		return d.write(off, length, nil)
	}
	if err := d.r.recheckRange(d.index, off, length); err != nil {
		return fmt.Errorf("%w: %w", err, nbd.ErrCloseWithoutReply)
	}
	return nil
}

// Flush does nothing, because the mirror job does not forward the guest's flushes; see requestLog.
func (d *device) Flush() error { return nil }
