package postcopy

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/ha/wire"
	"vmctl/store/bubbletest"
)

// fakeGuest is a GuestMemory whose page faults the test injects.
type fakeGuest struct {
	t       *testing.T
	mu      sync.Mutex
	memory  []byte
	present []bool
	ended   chan struct{}
	closed  chan struct{}
	once    sync.Once
	faults  chan int64
}

func newFakeGuest(t *testing.T, size int) *fakeGuest {
	return &fakeGuest{
		t:       t,
		memory:  make([]byte, size),
		present: make([]bool, size/pageSize),
		ended:   make(chan struct{}),
		closed:  make(chan struct{}),
		faults:  make(chan int64),
	}
}

func (g *fakeGuest) NextRequest() (int64, error) {
	select {
	case offset := <-g.faults:
		return offset, nil
	case <-g.ended:
		return 0, io.EOF
	case <-g.closed:
		return 0, io.ErrUnexpectedEOF
	}
}

func (g *fakeGuest) HasSent(offset int64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.present[offset/pageSize]
}

func (g *fakeGuest) SendPages(offset int64, data []byte) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	for at := 0; at < len(data); at += pageSize {
		if n := int(offset)/pageSize + at/pageSize; !g.present[n] {
			g.present[n] = true
			copy(g.memory[n*pageSize:], data[at:at+pageSize])
		}
	}
	return nil
}

func (g *fakeGuest) Finish() error { close(g.ended); return nil }
func (g *fakeGuest) Close() error  { g.once.Do(func() { close(g.closed) }); return nil }

// fault injects a page fault, as a vCPU would.
func (g *fakeGuest) fault(offset int64) {
	select {
	case g.faults <- offset:
	case <-g.ended:
	case <-g.closed:
	}
}

// memoryFile creates a memory file with zero, compressible and random pages, and holes.
func memoryFile(t *testing.T, size int) (*os.File, []byte) {
	t.Helper()
	file, err := os.Create(filepath.Join(t.TempDir(), "memory"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { file.Close() })
	content, random := make([]byte, size), rand.New(rand.NewPCG(1, 2))
	for n := range size / pageSize {
		at := content[n*pageSize:][:pageSize]
		switch {
		case n/64%3 == 1 || n%5 == 0:
			continue // a hole, or a zero page
		case n%2 == 0:
			at[n%pageSize] = 1
		default:
			for i := range at {
				at[i] = byte(random.Uint32())
			}
		}
		if _, err := file.WriteAt(at, int64(n*pageSize)); err != nil {
			t.Fatal(err)
		}
	}
	if err := file.Truncate(int64(size)); err != nil {
		t.Fatal(err)
	}
	return file, content
}

// flakyLink dials connections to the memory server and cuts each after a number of bytes.
type flakyLink struct {
	t      *testing.T
	memory *os.File
	cut    func() int // returns the bytes until the cut; 0 for never
	serves sync.WaitGroup
	sent   atomic.Int64
	dials  int
	mu     sync.Mutex
}

type cuttingConn struct {
	net.Conn
	left int
}

func (c *cuttingConn) Read(p []byte) (int, error) {
	if c.left == 0 {
		return c.Conn.Read(p)
	}
	n, err := c.Conn.Read(p[:min(len(p), c.left)])
	if c.left -= n; c.left == 0 {
		c.Close()
		return n, errors.New("cut")
	}
	return n, err
}

func (l *flakyLink) Dial(ctx context.Context) (*wire.Conn, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.dials++
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	client, server := connOf(l.t, ends[0]), connOf(l.t, ends[1])
	l.serves.Go(func() {
		conn := wire.NewConn(server, wire.Options{})
		defer conn.Close()
		_ = serveMemory(context.Background(), conn, l.memory, func(n int) { l.sent.Add(int64(n)) }, func() int64 { return 0 })
	})
	return wire.NewConn(&cuttingConn{client, l.cut()}, wire.Options{}), nil
}

func connOf(t *testing.T, fd int) net.Conn {
	file := os.NewFile(uintptr(fd), "end")
	defer file.Close()
	conn, err := net.FileConn(file)
	if err != nil {
		t.Error(err)
	}
	return conn
}

// TestAllMemoryArrives checks that the guest ends up with the right memory, whichever pages it
// faults on and wherever the link is cut.
func TestAllMemoryArrives(t *testing.T) {
	const size = 8<<20 + 3*pageSize // the last chunk is partial
	file, content := memoryFile(t, size)
	random := rand.New(rand.NewPCG(3, 4))
	for name, cut := range map[string]func() int{
		"whole": func() int { return 0 },
		"cut":   func() int { return 1 + random.IntN(1<<20) },
	} {
		t.Run(name, func(t *testing.T) {
			guest, link := newFakeGuest(t, size), &flakyLink{t: t, memory: file, cut: cut}
			config := MemoryPullConfig{Memory: guest, Size: size, Dial: link.Dial, ReconnectTimeout: time.Minute, Log: slog.New(slog.DiscardHandler)}
			p := StartMemoryPull(config)
			guest.fault(7 * pageSize) // QEMU faults pages in like this while it loads the device state
			for !guest.HasSent(7 * pageSize) {
				time.Sleep(time.Millisecond)
			}
			p.StartBackgroundFetch()
			for n := range int64(200) {
				guest.fault(n * 37 % (size / pageSize) * pageSize)
			}
			if err := p.Err(); err != nil {
				t.Fatal(err)
			}
			p.Close()
			link.serves.Wait()
			if !bytes.Equal(guest.memory, content) || p.Err() != nil {
				t.Error("the guest's memory differs from the source:", p.Err())
			}
			if received, total := p.Progress(); received != total || total == 0 || total >= size {
				t.Errorf("received %d of %d bytes; the memory size is %d", received, total, size)
			}
			if sent := link.sent.Load(); sent < 1<<20 || name == "whole" && sent > 2*size {
				t.Errorf("%d bytes were sent", sent)
			}
			if name == "cut" && link.dials < 4 {
				t.Errorf("dialled only %d times", link.dials)
			}
		})
	}
}

// TestSourceLost checks that a MemoryPull fails if the memory is gone or stays unreachable.
func TestSourceLost(t *testing.T) {
	for name, test := range map[string]struct{ dial, want error }{
		"gone":        {ErrGone, ErrGone},
		"unreachable": {errors.New("no way"), errUnreachable},
	} {
		t.Run(name, func(t *testing.T) {
			guest := newFakeGuest(t, 1<<20)
			p := StartMemoryPull(MemoryPullConfig{
				Memory: guest, Size: 1 << 20, ReconnectTimeout: 300 * time.Millisecond, Log: slog.New(slog.DiscardHandler),
				Dial: func(context.Context) (*wire.Conn, error) { return nil, test.dial },
			})
			p.StartBackgroundFetch()
			if err := p.Err(); !errors.Is(err, test.want) {
				t.Errorf("got %v, want %v", err, test.want)
			}
			p.Close()
			<-guest.closed
		})
	}
}

// TestClose checks that an aborted MemoryPull closes its connections and reports the cancellation.
func TestClose(t *testing.T) {
	file, _ := memoryFile(t, 1<<20)
	guest, link := newFakeGuest(t, 1<<20), &flakyLink{t: t, memory: file, cut: func() int { return 0 }}
	p := StartMemoryPull(MemoryPullConfig{Memory: guest, Size: 1 << 20, Dial: link.Dial, ReconnectTimeout: time.Minute, Log: slog.New(slog.DiscardHandler)})
	p.Close()
	link.serves.Wait()
	if err := p.Err(); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}

// TestRateLimit checks that background chunks obey the rate limit and that page faults bypass it.
func TestRateLimit(t *testing.T) {
	const size, rate = 8 << 20, 1 << 20
	file, _ := memoryFile(t, size)
	bubbletest.Test(t, func(t *testing.T) {
		client, server := net.Pipe()
		defer client.Close()
		var sent atomic.Int64
		go func() {
			_ = serveMemory(t.Context(), wire.NewConn(server, wire.Options{}), file, func(n int) { sent.Add(int64(n)) }, func() int64 { return rate })
		}()
		conn, began := wire.NewConn(client, wire.Options{}), time.Now()
		_, err := FetchMemoryRange(conn, 0, size)
		synctest.Wait()
		took, want := time.Since(began), time.Duration(sent.Load())*time.Second/rate
		if err != nil || took > want || took < want-time.Second/3 {
			t.Errorf("%d bytes in %v: %v", sent.Load(), took, err)
		}
		if _, err := FetchMemoryRange(conn, 0, faultWindow); err != nil || time.Since(began) != took {
			t.Errorf("the guest waited for %v: %v", time.Since(began)-took, err)
		}
	})
}

// All memory of a small guest can arrive before its devices have read theirs.
func TestStreamStaysOpenWhileDevicesLoad(t *testing.T) {
	const size, zeroPage = 8 * pageSize, 5 * pageSize
	file, _ := memoryFile(t, size)
	bubbletest.Test(t, func(t *testing.T) {
		var servers sync.WaitGroup
		defer servers.Wait()
		dial := func(ctx context.Context) (*wire.Conn, error) {
			client, server := net.Pipe()
			servers.Go(func() {
				_ = serveMemory(ctx, wire.NewConn(server, wire.Options{}), file, func(int) {}, func() int64 { return 0 })
			})
			return wire.NewConn(client, wire.Options{}), nil
		}
		guest, loaded := newFakeGuest(t, size), make(chan struct{})
		p := StartMemoryPull(MemoryPullConfig{Memory: guest, Size: size, DevicesLoaded: loaded, Dial: dial, Log: slog.New(slog.DiscardHandler)})
		defer p.Close()
		p.StartBackgroundFetch()
		synctest.Wait()
		guest.fault(zeroPage)
		if synctest.Wait(); !guest.HasSent(zeroPage) {
			t.Error("a device waits for its page for ever")
		}
		if close(loaded); p.Err() != nil {
			t.Error(p.Err())
		}
	})
}
