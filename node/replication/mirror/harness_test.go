package mirror

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"vmctl/ha/wire"
	"vmctl/node/replication/undo"
	"vmctl/store/durable"
	"vmctl/vm/nbd"
)

func discardLogger() *slog.Logger { return slog.New(slog.DiscardHandler) }

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// liveDisk is an in-memory guest disk that implements LiveDiskReader.
type liveDisk struct {
	mu      sync.Mutex
	bytes   []byte
	slow    func() // called in the middle of a read
	fail    error
	missing error         // fails the opening
	reads   *atomic.Int64 // counts the bytes read, if set
}

func (l *liveDisk) ReadAt(p []byte, off int64) (int, error) {
	if l.reads != nil {
		l.reads.Add(int64(len(p)))
	}
	half := len(p) / 2
	l.mu.Lock()
	copy(p[:half], l.bytes[off:])
	fail := l.fail
	l.mu.Unlock()
	if l.slow != nil {
		l.slow()
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	copy(p[half:], l.bytes[off+int64(half):])
	return len(p), fail
}

func (l *liveDisk) Close() error { return nil }

func (l *liveDisk) set(p []byte, off int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	copy(l.bytes[off:], p)
}

// replicationFixture is a test fixture with the owner and the peer of one guest, without QEMU.
type replicationFixture struct {
	t         testing.TB
	live      []*liveDisk
	owner     *Replicator
	replicas  map[string]*undo.Disk
	receiver  *Receiver
	identity  *ReplicaStateFile
	dir       string
	opts      Options
	cancel    context.CancelFunc
	served    chan error
	peerCalls sync.WaitGroup // tracks the peer's Serve calls
	last      *connection    // the latest connection

	mu       sync.Mutex
	degrade  func(context.Context) error
	inSync   func(context.Context) error
	degraded int
	synced   int
}

var names = []string{"d0", "d1"}

// newRig returns an owner and a peer with two disks of the given size. The owner's disks contain
// data, and the replicas are empty.
func newRig(t testing.TB, size int, change func(*Options)) *replicationFixture {
	t.Helper()
	g := &replicationFixture{t: t, replicas: map[string]*undo.Disk{}, served: make(chan error, 1)}
	opts := Options{Guest: "g", Epoch: 3}
	dir := t.TempDir()
	for i, name := range names {
		l := &liveDisk{bytes: bytes.Repeat([]byte{byte(17 * (i + 1)), 0, 1}, size)[:size]}
		clear(l.bytes[size/2 : size*3/4])
		g.live = append(g.live, l)
		opts.Disks = append(opts.Disks, Disk{Name: name, Size: int64(size), OpenLiveDisk: func(context.Context) (LiveDiskReader, error) { return l.open() }})
		replica, err := undo.Open(filepath.Join(dir, name), int64(size))
		must(t, err)
		t.Cleanup(func() { replica.Close() })
		g.replicas[name] = replica
	}
	opts.MarkReplicaOutdated = func(ctx context.Context) error {
		g.mu.Lock()
		g.degraded++
		call := g.degrade
		g.mu.Unlock()
		if call != nil {
			return call(ctx)
		}
		return nil
	}
	opts.MarkReplicaInSync = func(ctx context.Context) error {
		g.mu.Lock()
		g.synced++
		call := g.inSync
		g.mu.Unlock()
		if call != nil {
			return call(ctx)
		}
		return nil
	}
	if change != nil {
		change(&opts)
	}
	g.dir, g.opts = dir, opts
	g.openIdentity("boot")
	g.serve()
	return g
}

// openIdentity simulates a start of the peer's agent under the given boot ID.
func (g *replicationFixture) openIdentity(boot string) {
	g.t.Helper()
	if g.receiver != nil {
		g.receiver.Stop()
		g.identity.close()
	}
	var images []string
	for _, name := range names {
		images = append(images, filepath.Join(g.dir, name))
	}
	var err error
	g.identity, err = OpenReplicaStateFile(durable.FileSystem{}, filepath.Join(g.dir, "identity"), boot, images)
	must(g.t, err)
	g.receiver = NewReceiver(ReceiverOptions{Guest: "g", Epoch: 3, Disks: g.replicas, StateFile: g.identity}, discardLogger())
}

// serve simulates a start of the owner's agent.
func (g *replicationFixture) serve() {
	g.t.Helper()
	owner, err := New(g.opts, discardLogger())
	must(g.t, err)
	g.mu.Lock()
	g.owner = owner
	g.mu.Unlock()
	ctx, cancel := context.WithCancel(context.Background())
	g.cancel = cancel
	go func() { g.served <- owner.Serve(ctx, NBDListeners{}) }()
}

// stop shuts down the owner.
func (g *replicationFixture) stop() {
	g.t.Helper()
	g.cancel()
	must(g.t, <-g.served)
	g.peerCalls.Wait()
}

func (g *replicationFixture) counts() (degraded, synced int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.degraded, g.synced
}

// mutableStream is a peer's stream that drops outgoing frames while silent is set.
type mutableStream struct {
	*wire.Conn
	silent atomic.Bool
}

func (m *mutableStream) Send(kind wire.FrameKind, body any) error {
	if m.silent.Load() {
		return nil
	}
	return m.Conn.Send(kind, body)
}

// connection is one replication stream between the owner and the peer.
type connection struct {
	owner               *wire.Conn
	peer                *mutableStream
	attachErr, serveErr chan error // results of AttachStream and Serve
	attachDone          chan struct{}
}

func pipe() (a, b *wire.Conn) {
	x, y := net.Pipe()
	return wire.NewConn(x, wire.Options{}), wire.NewConn(y, wire.Options{})
}

// attach connects the owner to the receiver.
func (g *replicationFixture) attach() *connection {
	c := g.attachTo(nil)
	receiver := g.receiver
	g.peerCalls.Go(func() { c.serveErr <- receiver.Serve(context.Background(), c.peer) })
	return c
}

// attachTo connects the owner to a fake peer. If play is not nil, it acts as that peer.
func (g *replicationFixture) attachTo(play func(peer *wire.Conn)) *connection {
	c := &connection{attachErr: make(chan error, 1), serveErr: make(chan error, 1), attachDone: make(chan struct{})}
	g.last = c
	owner, peer := pipe()
	if _, err := g.identity.MarkDirty(); err != nil {
		g.t.Error(err)
	}
	c.owner, c.peer = owner, &mutableStream{Conn: peer}
	link, info := g.owner, ReplicaInfo{Replica: g.identity.ContentID()}
	go func() {
		defer close(c.attachDone)
		c.attachErr <- link.AttachStream(context.Background(), c.owner, info)
	}()
	if play != nil {
		go func() {
			play(peer)
			c.serveErr <- nil
		}()
	}
	return c
}

func (c *connection) cut() {
	c.peer.Close()
	<-c.attachErr
	<-c.serveErr
}

// unresponsivePeer reads all frames and never replies.
func unresponsivePeer(peer *wire.Conn) {
	for {
		if _, _, err := peer.Receive(); err != nil {
			return
		}
	}
}

// write performs a guest write as QEMU does: first to the disk, then to the mirror.
func (g *replicationFixture) write(disk int, p []byte, off int64) error {
	g.live[disk].set(p, off)
	done := make(chan error, 1)
	(&device{r: g.owner, index: disk}).StartWrite(p, off, func(err error) { done <- err })
	return <-done
}

// checkEqual returns an error if a replica differs from its live disk.
func (g *replicationFixture) checkEqual() error {
	for i, name := range names {
		got := make([]byte, len(g.live[i].bytes))
		if _, err := g.replicas[name].ReadAt(got, 0); err != nil {
			return err
		}
		if !bytes.Equal(got, g.live[i].bytes) {
			at := 0
			for got[at] == g.live[i].bytes[at] {
				at++
			}
			return errors.New(name + " differs at " + itoa(at))
		}
	}
	return nil
}

func itoa(n int) string { return slog.IntValue(n).String() }

var _ Stream = (*wire.Conn)(nil)
var _ io.ReaderAt = (*liveDisk)(nil)

// resyncAndStop ends a test by checking that a new link brings the replica in sync.
func (g *replicationFixture) resyncAndStop(t *testing.T) {
	t.Helper()
	g.attach()
	expectPhase(g, InSync)
	must(t, g.checkEqual())
	g.stop()
}

// BlockStatus reports the holes of the live disk at a granularity of 4 KiB, like QEMU.
func (l *liveDisk) BlockStatus(off, length int64) (extents []nbd.Extent, err error) {
	l.mu.Lock()
	end := min(off+length, int64(len(l.bytes)))
	for at := off; at < end; {
		next := min(at/4096*4096+4096, end)
		zero := len(bytes.Trim(l.bytes[at:next], "\x00")) == 0
		if n := len(extents); n > 0 && extents[n-1].Zero == zero {
			extents[n-1].Length += next - at
		} else {
			extents = append(extents, nbd.Extent{Length: next - at, Zero: zero})
		}
		at = next
	}
	l.mu.Unlock()
	if l.slow != nil {
		l.slow()
	}
	return extents, l.fail
}

func (l *liveDisk) open() (LiveDiskReader, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l, l.missing
}

// fillHoles leaves a resync or a verification nothing to skip.
func (g *replicationFixture) fillHoles() {
	for _, l := range g.live {
		size := len(l.bytes)
		copy(l.bytes[size/2:size*3/4], l.bytes)
	}
}
