package checkpoint

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"vmctl/store/durable/durabletest"
	"vmctl/vm/memory"
	"vmctl/vm/nbd"

	"golang.org/x/sys/unix"
)

// syntheticGuest simulates QEMU as the agent sees it. It writes to memory and disks. Each disk
// write goes to the local disk and then over NBD to the mirror target, as in write-blocking mode. A
// pause waits for writes in flight. A mirror that loses its target reconnects and resends the
// unanswered write.
type syntheticGuest struct {
	dir          string
	writeHistory *writeHistory
	ram          []byte
	disks        []MirroredDisk
	export       *nbd.Server

	mu         sync.Mutex
	content    map[string][]byte // disk contents
	links      map[string]*mirrorLink
	ramAtPause map[uint64][]byte
	pause      uint64

	run     chan struct{} // one token per writer; a pause takes all tokens
	stopped bool
	dead    context.Context
	kill    context.CancelFunc
	writers sync.WaitGroup
}

const syntheticWriters = 3

func newSyntheticGuest(t testing.TB, dir string, disks []DiskImage) *syntheticGuest {
	t.Helper()
	g := &syntheticGuest{
		dir:          dir,
		writeHistory: newWriteHistory(disks),
		content:      map[string][]byte{},
		links:        map[string]*mirrorLink{},
		ramAtPause:   map[uint64][]byte{},
		run:          make(chan struct{}, syntheticWriters),
	}
	g.dead, g.kill = context.WithCancel(context.Background())
	file, err := memory.CreateImage(g.ramPath(), testRAMSize)
	must(t, err)
	must(t, file.Close())
	fd, err := unix.Open(g.ramPath(), unix.O_RDWR, 0)
	must(t, err)
	g.ram, err = unix.Mmap(fd, 0, testRAMSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	must(t, errors.Join(err, unix.Close(fd)))
	exports := map[string]nbd.Export{}
	for _, d := range disks {
		g.disks = append(g.disks, MirroredDisk{Name: d.Name, Size: d.Size})
		g.content[d.Name] = make([]byte, d.Size)
		g.links[d.Name] = &mirrorLink{g: g, disk: d.Name}
		exports[d.Name] = nbd.Export{Device: &liveDisk{g, d.Name}, ReadOnly: true}
	}
	g.export = nbd.NewServer(exports, slog.New(slog.DiscardHandler))
	listener, err := net.Listen("unix", g.exportPath())
	must(t, err)
	g.writers.Go(func() { _ = g.export.Serve(g.dead, listener) })
	t.Cleanup(func() {
		g.kill()
		g.writers.Wait()
		must(t, unix.Munmap(g.ram))
	})
	return g
}

func (g *syntheticGuest) ramPath() string    { return filepath.Join(g.dir, "ram") }
func (g *syntheticGuest) targetPath() string { return filepath.Join(g.dir, "target") }
func (g *syntheticGuest) exportPath() string { return filepath.Join(g.dir, "export") }

// liveDisk is the read-only export of a disk.
type liveDisk struct {
	g    *syntheticGuest
	name string
}

func (d *liveDisk) Size() int64 { return int64(len(d.g.content[d.name])) }
func (d *liveDisk) ReadAt(p []byte, off int64) (int, error) {
	d.g.mu.Lock()
	defer d.g.mu.Unlock()
	return copy(p, d.g.content[d.name][off:]), nil
}
func (d *liveDisk) WriteAt([]byte, int64) (int, error) { return 0, nbd.ErrNotSupported }
func (d *liveDisk) Discard(int64, int64, bool) error   { return nbd.ErrNotSupported }
func (d *liveDisk) Flush() error                       { return nil }

// begin starts the guest's writers.
func (g *syntheticGuest) begin(seed uint64) {
	for n := range syntheticWriters {
		g.run <- struct{}{}
		g.writers.Go(func() { g.work(rand.New(rand.NewPCG(seed, uint64(n))), n) })
	}
}

// work runs writer n, which has its own sectors and pages.
func (g *syntheticGuest) work(random *rand.Rand, n int) {
	for {
		select {
		case <-g.run:
		case <-g.dead.Done():
			return
		}
		page := (random.IntN(testRAMSize/memory.PageSize/syntheticWriters)*syntheticWriters + n) * memory.PageSize
		g.ram[page+random.IntN(memory.PageSize)]++
		if g.write(random, n) != nil {
			return // the guest is dead, so the token is not returned
		}
		g.run <- struct{}{}
		time.Sleep(time.Duration(random.IntN(600)) * time.Microsecond)
	}
}

// write performs one guest disk write.
func (g *syntheticGuest) write(random *rand.Rand, n int) error {
	d := g.disks[random.IntN(len(g.disks))]
	share := int(d.Size/sector) / syntheticWriters
	count := 1 + random.IntN(min(16, share))
	w := g.writeHistory.begin(d.Name, n*share+random.IntN(share-count+1), count, random.IntN(6) == 0)
	logged := g.writeHistory.logStart(n, w)
	g.mu.Lock()
	data, off := w.data(), w.first*sector
	if data == nil {
		clear(g.content[d.Name][off : off+count*sector])
	}
	copy(g.content[d.Name][off:], data)
	g.mu.Unlock()
	if err := g.links[d.Name].forward(w); err != nil {
		return err
	}
	g.writeHistory.done(w)
	g.writeHistory.logDone(logged)
	return nil
}

// healthyMirror is a disk mirror that never fails. The test delivers the writes itself.
type healthyMirror struct{}

func (healthyMirror) Start(context.Context) error                                    { return nil }
func (healthyMirror) Stop(context.Context) error                                     { return nil }
func (healthyMirror) ForceStop(context.Context) error                                { return nil }
func (healthyMirror) Check(context.Context) error                                    { return nil }
func (healthyMirror) DiskWaitingForTarget(context.Context, []string) (string, error) { return "", nil }

func (g *syntheticGuest) QueryStatus(context.Context) (string, error) { return "running", nil }

func (g *syntheticGuest) ResumeCPUs(context.Context) error {
	if g.stopped {
		g.stopped = false
		for range syntheticWriters {
			g.run <- struct{}{}
		}
	}
	return nil
}

// StopCPUs pauses the guest once its writes are acknowledged, as QEMU does.
func (g *syntheticGuest) StopCPUs(ctx context.Context) error {
	for acquired := range syntheticWriters {
		select {
		case <-g.run:
		case <-ctx.Done():
			for range acquired {
				g.run <- struct{}{}
			}
			return ctx.Err()
		case <-g.dead.Done():
			return durabletest.ErrCrashed
		}
	}
	g.stopped = true
	g.mu.Lock()
	g.ramAtPause[g.pause] = slices.Clone(g.ram)
	g.mu.Unlock()
	g.writeHistory.mark(g.pause)
	return nil
}

func (g *syntheticGuest) SaveDevices(context.Context) ([]byte, error) {
	return fmt.Appendf(nil, "devices %d", g.pause), nil
}
func (g *syntheticGuest) AnnouncePause(_ context.Context, id uint64, _ time.Duration) error {
	g.pause = id
	return nil
}
func (g *syntheticGuest) EndPause(context.Context, uint64) (bool, error) { return false, nil }
func (g *syntheticGuest) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	return f(ctx)
}

// mirrorLink is a mirror's NBD connection to its target. It carries one write at a time.
type mirrorLink struct {
	g    *syntheticGuest
	disk string
	mu   sync.Mutex
	conn net.Conn
	stop func() bool
}

func (l *mirrorLink) close() {
	if l.conn != nil {
		l.stop()
		l.conn.Close()
		l.conn = nil
	}
}

// forward resends a write until it is acknowledged or the guest is killed.
func (l *mirrorLink) forward(w sectorWrite) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for l.g.dead.Err() == nil {
		err := l.try(w)
		if err == nil {
			return nil
		}
		l.close()
		select {
		case <-time.After(2 * time.Millisecond):
		case <-l.g.dead.Done():
		}
	}
	return durabletest.ErrCrashed
}

func (l *mirrorLink) try(w sectorWrite) error {
	if l.conn == nil {
		conn, err := net.Dial("unix", l.g.targetPath())
		if err != nil {
			return err
		}
		l.conn, l.stop = conn, context.AfterFunc(l.g.dead, func() { conn.Close() })
		if err := l.handshake(); err != nil {
			return err
		}
	}
	const magic, write, zeroes = 0x25609513, 1, 6
	kind, data := uint16(write), w.data()
	if data == nil {
		kind = zeroes
	}
	raw := binary.BigEndian.AppendUint32(nil, magic)
	raw = binary.BigEndian.AppendUint32(raw, uint32(kind))
	raw = binary.BigEndian.AppendUint64(raw, w.id)
	raw = binary.BigEndian.AppendUint64(raw, uint64(w.first)*sector)
	raw = binary.BigEndian.AppendUint32(raw, uint32(w.count)*sector)
	if _, err := l.conn.Write(append(raw, data...)); err != nil {
		return err
	}
	var answer [16]byte
	if _, err := io.ReadFull(l.conn, answer[:]); err != nil {
		return err
	}
	if number := binary.BigEndian.Uint32(answer[4:]); number != 0 || binary.BigEndian.Uint64(answer[8:]) != w.id {
		panic(fmt.Sprintf("the mirror's target fails a write: error %d", number)) // QEMU would continue without the mirror
	}
	return nil
}

// handshake performs the simplest NBD handshake.
func (l *mirrorLink) handshake() error {
	var hello [18]byte
	if _, err := io.ReadFull(l.conn, hello[:]); err != nil {
		return err
	}
	raw := binary.BigEndian.AppendUint32(nil, 3) // newstyle, no zeroes
	raw = append(raw, "IHAVEOPT"...)
	raw = binary.BigEndian.AppendUint32(raw, 1) // export name
	raw = binary.BigEndian.AppendUint32(raw, uint32(len(l.disk)))
	if _, err := l.conn.Write(append(raw, l.disk...)); err != nil {
		return err
	}
	var size [10]byte
	_, err := io.ReadFull(l.conn, size[:])
	return err
}
