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

	"vmctl/ha/wire"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/store/shmtest"
	"vmctl/vm/memory"
	"vmctl/vm/uffd"

	"golang.org/x/sys/unix"
)

// fakeGuest simulates a guest without QEMU. A goroutine writes to its memory unless the guest is
// paused.
type fakeGuest struct {
	ioError      bool       // QEMU has paused the guest for a disk error
	runLock      sync.Mutex // held during a pause and during each write
	ram          []byte
	path         string
	pauseExpires bool // makes the next pause expire at the guard
	running      atomic.Bool
	ramAtPause   []byte // memory at the last pause
	write        func(ram []byte)
	devices      func(context.Context) ([]byte, error) // if nil, SaveDevices returns immediately
	beforePause  func()                                // the guest's last action before a pause
	onFallback   func(error)                           // called on a fallback to hashing; if nil, the test fails
	onPeek       func()                                // called when a pause queries the tracker
	replica      *replica.Replica
	paused       bool     // paused by the user
	commands     []string // commands sent to the guest and its guard
}

func newFakeGuest(t testing.TB, size int, write func([]byte)) *fakeGuest {
	t.Helper()
	g := &fakeGuest{path: filepath.Join(shmtest.TempDir(t), "ram"), write: write}
	file, err := memory.CreateImage(g.path, int64(size))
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

// work writes to memory until ctx ends.
func (g *fakeGuest) work(ctx context.Context) {
	for ctx.Err() == nil {
		g.runLock.Lock()
		g.write(g.ram)
		g.runLock.Unlock()
		time.Sleep(time.Millisecond)
	}
}

func (g *fakeGuest) QueryStatus(context.Context) (string, error) {
	if g.ioError {
		return "io-error", nil
	}
	if g.paused {
		return "paused", nil
	}
	return "running", nil
}

func (g *fakeGuest) StopCPUs(context.Context) error {
	g.commands = append(g.commands, "stop")
	g.runLock.Lock()
	g.running.Store(false)
	if g.beforePause != nil {
		g.beforePause()
	}
	g.ramAtPause = bytes.Clone(g.ram)
	return nil
}

func (g *fakeGuest) ResumeCPUs(context.Context) error {
	g.commands = append(g.commands, "cont")
	g.running.Store(true)
	g.runLock.Unlock()
	return nil
}

func (g *fakeGuest) SaveDevices(ctx context.Context) ([]byte, error) {
	if g.devices != nil {
		return g.devices(ctx)
	}
	return []byte("devices"), nil
}

func (g *fakeGuest) AnnouncePause(context.Context, uint64, time.Duration) error {
	g.commands = append(g.commands, "begin")
	return nil
}
func (g *fakeGuest) EndPause(context.Context, uint64) (bool, error) {
	g.commands = append(g.commands, "end")
	expired := g.pauseExpires
	g.pauseExpires = false
	return expired, nil
}
func (g *fakeGuest) WithRunStateLock(ctx context.Context, f func(context.Context) error) error {
	return f(ctx)
}

// protect creates a Protector and a replica for the guest. slow, if not nil, wraps the connection
// between them.
func (g *fakeGuest) protect(t testing.TB, slow func(net.Conn) net.Conn) (*Protector, DialFunc) {
	t.Helper()
	dir := filepath.Dir(g.path)
	r, err := replica.Open(t.Context(), replica.Config{Dir: filepath.Join(dir, "s"), RAMDir: filepath.Join(dir, "r"), Name: "g"})
	if err != nil {
		t.Fatal(err)
	}
	g.replica = r
	p, err := NewProtector(ProtectorConfig{
		UUID: "g", Epoch: 1, RAMPath: g.path, RAMSize: int64(len(g.ram)), SequenceCounterPath: filepath.Join(dir, "counter"),
		Machine: g, Replica: &fakeReplicaState{},
		DirtyPageLog: g.dirtyLog(t), Log: slog.New(slog.DiscardHandler),
		// The tests must not depend on the speed of the machine.
		testAckTimeout:   time.Hour,
		testPauseTimeout: time.Hour,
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
	return p, func(context.Context) (Stream, mirror.ReplicaInfo, error) {
		near, far := net.Pipe()
		if slow != nil {
			near = slow(near)
		}
		receiving.Go(func() { _ = r.ReceiveCheckpoints(context.Background(), wire.NewConn(far, wire.Options{})) })
		return wire.NewConn(near, wire.Options{}), mirror.ReplicaInfo{}, nil
	}
}

// checkpoint takes a checkpoint immediately.
func (g *fakeGuest) checkpoint(t testing.TB, p *Protector) Stats {
	t.Helper()
	report, err := p.checkpoint(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	p.last = report
	return report
}

// touch returns a writer that changes n different pages on each call, so that a page is rarely
// written twice between two pauses.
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

// dirtyLog tracks the guest's memory in the same way that the agent tracks QEMU's.
func (g *fakeGuest) dirtyLog(t testing.TB) *memory.DirtyLog {
	return memory.NewDirtyLog(uint64(len(g.ram))/memory.PageSize, func() (memory.DirtyPageTracker, error) {
		mode, err := uffd.SupportedMode()
		if err != nil {
			t.Fatal(err)
		}
		descriptor, err := uffd.Open(mode)
		if err != nil {
			t.Fatal(err)
		}
		tracker, err := uffd.TrackDirtyPages(uffd.DirtyTrackingTarget{PID: os.Getpid(), RAMPath: g.path, Mode: mode, UserfaultFD: descriptor})
		if err != nil {
			t.Fatal(err)
		}
		if g.onPeek != nil {
			return hookedTracker{tracker, g.onPeek}, nil
		}
		return tracker, nil
	}, func(reason error) {
		if g.onFallback == nil {
			t.Error(reason)
		} else {
			g.onFallback(reason)
		}
	})
}

// hookedTracker calls before whenever a pause queries the tracker.
type hookedTracker struct {
	memory.DirtyPageTracker
	before func()
}

func (p hookedTracker) Peek(first, end uint64, add func(first, count uint64)) error {
	p.before()
	return p.DirtyPageTracker.Peek(first, end, add)
}

func (g *fakeGuest) replicaPath(t testing.TB) string {
	t.Helper()
	status, err := g.replica.Status(context.Background())
	must(t, err)
	return status.RAMPath
}

// requireReplicated fails the test unless the replica has the memory of the last pause.
func (g *fakeGuest) requireReplicated(t testing.TB) {
	t.Helper()
	if got, err := os.ReadFile(g.replicaPath(t)); err != nil || !bytes.Equal(got, g.ramAtPause) {
		t.Fatalf("the replica's RAM differs from the guest's at the last pause (%v)", err)
	}
}

// writeUntracked modifies a file without going through the tracked mapping.
func writeUntracked(t testing.TB, path string, offset int64) {
	t.Helper()
	file, err := os.OpenFile(path, os.O_WRONLY, 0)
	must(t, err)
	_, err = file.WriteAt([]byte("unseen"), offset)
	must(t, errors.Join(err, file.Close()))
}

// lateGuard simulates a guard that answers AnnouncePause too late (late), or a QEMU that hangs in
// ResumeCPUs (hangs).
type lateGuard struct {
	*fakeGuest
	late, open, hangs bool
}

func (g *lateGuard) AnnouncePause(context.Context, uint64, time.Duration) error {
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

func (g *lateGuard) ResumeCPUs(ctx context.Context) error {
	if g.hangs {
		g.hangs = false
		<-ctx.Done()
		_ = g.fakeGuest.ResumeCPUs(context.WithoutCancel(ctx)) // QEMU did receive the command
		return ctx.Err()
	}
	return g.fakeGuest.ResumeCPUs(ctx)
}

// TestPauseIsClosedThoughQEMUHangs checks that the guard receives EndPause even if QEMU does not
// answer before the timeout.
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

// TestPauseIsClosedAfterLateGuardReply checks that a AnnouncePause which a stalled guard answers late
// does not block all later pauses.
func TestPauseIsClosedAfterLateGuardReply(t *testing.T) {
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
