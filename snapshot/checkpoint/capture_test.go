package checkpoint

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/mirror"
	"vmctl/snapshot/replica"
	"vmctl/snapshot/shmtest"
	"vmctl/snapshot/wire"
	"vmctl/vm/uffd"

	"golang.org/x/sys/unix"
)

// fakeGuest is a guest without QEMU: memory that a goroutine writes to unless
// it is stopped.
type fakeGuest struct {
	world    sync.Mutex // held while stopped, and by the writer at work
	ram      []byte
	path     string
	ended    bool // the guard ends the next pause
	running  atomic.Bool
	instant  []byte // memory of the last pause
	write    func(ram []byte)
	devices  func(context.Context) ([]byte, error) // nil: at once
	stopping func()                                // the last thing that it does before a pause
	fellBack func(error)                           // nil: the test fails
	peeking  func()                                // called when a pause asks the tracker
	replica  *replica.Replica
	paused   bool     // by its user
	orders   []string // what the guest and its guard were told
}

func newFakeGuest(t testing.TB, size int, write func([]byte)) *fakeGuest {
	t.Helper()
	g := &fakeGuest{path: filepath.Join(shmtest.TempDir(t), "ram"), write: write}
	file, err := memory.Create(g.path, int64(size))
	if err != nil {
		t.Fatal(err)
	}
	file.Close()
	fd, err := unix.Open(g.path, unix.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	g.ram, err = unix.Mmap(fd, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err = errors.Join(err, unix.Close(fd)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unix.Munmap(g.ram) })
	g.running.Store(true)
	return g
}

// work writes until ctx ends.
func (g *fakeGuest) work(ctx context.Context) {
	for ctx.Err() == nil {
		g.world.Lock()
		g.write(g.ram)
		g.world.Unlock()
		time.Sleep(time.Millisecond)
	}
}

func (g *fakeGuest) Doing(context.Context) (string, error) {
	if g.paused {
		return "paused", nil
	}
	return "running", nil
}

func (g *fakeGuest) StandStill(context.Context) error {
	g.orders = append(g.orders, "stop")
	g.world.Lock()
	g.running.Store(false)
	if g.stopping != nil {
		g.stopping()
	}
	g.instant = bytes.Clone(g.ram)
	return nil
}

func (g *fakeGuest) Continue(context.Context) error {
	g.orders = append(g.orders, "cont")
	g.running.Store(true)
	g.world.Unlock()
	return nil
}

func (g *fakeGuest) SaveDevices(ctx context.Context) ([]byte, error) {
	if g.devices != nil {
		return g.devices(ctx)
	}
	return []byte("devices"), nil
}

func (g *fakeGuest) BeginPause(context.Context, uint64, time.Duration) error {
	g.orders = append(g.orders, "begin")
	return nil
}
func (g *fakeGuest) EndPause(context.Context, uint64) (bool, error) {
	g.orders = append(g.orders, "end")
	ended := g.ended
	g.ended = false
	return ended, nil
}
func (g *fakeGuest) Exclusive(ctx context.Context, f func(context.Context) error) error {
	return f(ctx)
}

// protect joins the guest to a replica; slow, if not nil, is between.
func (g *fakeGuest) protect(t testing.TB, slow func(net.Conn) net.Conn) (*Protector, Dial) {
	t.Helper()
	dir := filepath.Dir(g.path)
	r, err := replica.Open(t.Context(), replica.Config{Dir: filepath.Join(dir, "s"), RAMDir: filepath.Join(dir, "r"), Name: "g"})
	if err != nil {
		t.Fatal(err)
	}
	g.replica = r
	p, err := NewProtector(ProtectorConfig{
		UUID: "g", Epoch: 1, RAM: g.path, RAMSize: int64(len(g.ram)), Counter: filepath.Join(dir, "counter"), PID: os.Getpid(),
		Machine: g, Synced: func(context.Context) error { return nil },
		Dirty: g.dirtyLog(t), Log: slog.New(slog.DiscardHandler),
		patience: time.Hour, // how fast this machine is under the race detector is not in question here
	})
	if err != nil {
		t.Fatal(err)
	}
	var receiving sync.WaitGroup
	t.Cleanup(func() {
		if err := errors.Join(p.Close(), r.Close()); err != nil {
			t.Error(err)
		}
		receiving.Wait()
	})
	return p, func(context.Context) (Stream, mirror.Peer, error) {
		near, far := net.Pipe()
		if slow != nil {
			near = slow(near)
		}
		receiving.Go(func() { _ = r.Receive(context.Background(), wire.NewConn(far, wire.Options{})) })
		return wire.NewConn(near, wire.Options{}), mirror.Peer{}, nil
	}
}

// checkpoint takes one without waiting for the next one's time.
func (g *fakeGuest) checkpoint(t testing.TB, p *Protector) Report {
	t.Helper()
	report, err := p.checkpoint(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	p.last = report
	return report
}

// touch changes n pages of its own each time, so that they are seldom written
// twice between two pauses.
func touch(n int) func([]byte) {
	next := 0
	return func(ram []byte) {
		for range n {
			next = (next + 7*memory.PageSize) % len(ram)
			for i := range memory.PageSize / 8 {
				ram[next+i*8]++
			}
		}
	}
}

// dirtyLog tracks the guest as the agent tracks QEMU.
func (g *fakeGuest) dirtyLog(t testing.TB) *memory.DirtyLog {
	return memory.NewDirtyLog(uint64(len(g.ram))/memory.PageSize, func() (memory.Tracker, error) {
		mode, err := uffd.Supported()
		if err != nil {
			t.Fatal(err)
		}
		descriptor, err := uffd.Own(mode)
		if err != nil {
			t.Fatal(err)
		}
		tracker, err := uffd.Track(uffd.Target{PID: os.Getpid(), RAM: g.path, Mode: mode, Descriptor: descriptor})
		if err != nil {
			t.Fatal(err)
		}
		if g.peeking != nil {
			return peeking{tracker, g.peeking}, nil
		}
		return tracker, nil
	}, func(reason error) {
		if g.fellBack == nil {
			t.Error(reason)
		} else {
			g.fellBack(reason)
		}
	})
}

// peeking calls before in each pause.
type peeking struct {
	memory.Tracker
	before func()
}

func (p peeking) Peek(first, end uint64, add func(first, count uint64)) error {
	p.before()
	return p.Tracker.Peek(first, end, add)
}

func (g *fakeGuest) replicaPath(t testing.TB) string {
	t.Helper()
	status, err := g.replica.Status(context.Background())
	must(t, err)
	return status.RAMPath
}

// isReplicated checks that the replica has the memory of the last pause.
func (g *fakeGuest) isReplicated(t testing.TB) {
	t.Helper()
	if got, err := os.ReadFile(g.replicaPath(t)); err != nil || !bytes.Equal(got, g.instant) {
		t.Fatalf("the replica does not have the memory of the last pause (%v)", err)
	}
}

// writeBehindTheBack changes a file where no page table notices.
func writeBehindTheBack(t testing.TB, path string, offset int64) {
	t.Helper()
	file, err := os.OpenFile(path, os.O_WRONLY, 0)
	must(t, err)
	_, err = file.WriteAt([]byte("unseen"), offset)
	must(t, errors.Join(err, file.Close()))
}

// lateGuard is one whose answer to a beginning came too late, if late.
type lateGuard struct {
	*fakeGuest
	late, open, hangs bool
}

func (g *lateGuard) BeginPause(context.Context, uint64, time.Duration) error {
	switch {
	case g.open:
		return errors.New("a pause is still under way")
	case g.late:
		g.open = true
		return context.DeadlineExceeded
	}
	g.open = true
	return nil
}

func (g *lateGuard) EndPause(ctx context.Context, _ uint64) (bool, error) {
	if err := ctx.Err(); err != nil {
		return false, err
	}
	g.open = false
	return false, nil
}

func (g *lateGuard) Continue(ctx context.Context) error {
	if g.hangs {
		g.hangs = false
		<-ctx.Done()
		_ = g.fakeGuest.Continue(context.WithoutCancel(ctx)) // QEMU has read it
		return ctx.Err()
	}
	return g.fakeGuest.Continue(ctx)
}

// A QEMU that does not answer for as long as it is asked must not leave the pause open.
func TestPauseIsClosedThoughQEMUHangs(t *testing.T) {
	t.Parallel()
	g := newFakeGuest(t, 1<<20, nil)
	p, dial := g.protect(t, nil)
	stream, _, _ := dial(t.Context())
	if _, err := p.sender.Attach(t.Context(), stream); err != nil {
		t.Fatal(err)
	}
	p.config.Machine = &lateGuard{fakeGuest: g, hangs: true}
	if _, err := p.checkpoint(t.Context()); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatal(err)
	}
	if _, err := p.checkpoint(t.Context()); err != nil {
		t.Errorf("after QEMU hung once: %v", err)
	}
}

// A guard that was stopped for a while begins the pause all the same, later: it must
// not keep every one after it from being begun.
func TestPauseThatBeganUnheardIsClosed(t *testing.T) {
	g := newFakeGuest(t, 1<<20, nil)
	p, dial := g.protect(t, nil)
	stream, _, _ := dial(t.Context())
	if _, err := p.sender.Attach(t.Context(), stream); err != nil {
		t.Fatal(err)
	}
	guard := &lateGuard{fakeGuest: g, late: true}
	p.config.Machine = guard
	if _, err := p.checkpoint(t.Context()); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatal(err)
	}
	guard.late = false
	if _, err := p.checkpoint(t.Context()); err != nil {
		t.Errorf("after the guard was late once: %v", err)
	}
}
