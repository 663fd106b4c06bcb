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

	"vmctl/snapshot/wire"
)

// fakeGuest is a GuestMemory whose page faults the test injects.
type guest struct {
	t      *testing.T
	mu     sync.Mutex
	memory []byte
	there  []bool
	ended  chan struct{}
	closed chan struct{}
	once   sync.Once
	wants  chan int64
}

func newGuest(t *testing.T, size int) *guest {
	return &guest{t: t, memory: make([]byte, size), there: make([]bool, size/page), ended: make(chan struct{}), closed: make(chan struct{}), wants: make(chan int64)}
}

func (g *guest) Next() (int64, error) {
	select {
	case offset := <-g.wants:
		return offset, nil
	case <-g.ended:
		return 0, io.EOF
	case <-g.closed:
		return 0, io.ErrUnexpectedEOF
	}
}

func (g *guest) Has(offset int64) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.there[offset/page]
}

func (g *guest) Put(offset int64, data []byte) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	for at := 0; at < len(data); at += page {
		if n := int(offset)/page + at/page; !g.there[n] {
			g.there[n] = true
			copy(g.memory[n*page:], data[at:at+page])
		}
	}
	return nil
}

func (g *guest) End() error   { close(g.ended); return nil }
func (g *guest) Close() error { g.once.Do(func() { close(g.closed) }); return nil }

// fault injects a page fault, as a vCPU would.
func (g *guest) want(offset int64) {
	select {
	case g.wants <- offset:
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
	for n := range size / page {
		at := content[n*page:][:page]
		switch {
		case n/64%3 == 1 || n%5 == 0:
			continue // a hole, or a zero page
		case n%2 == 0:
			at[n%page] = 1
		default:
			for i := range at {
				at[i] = byte(random.Uint32())
			}
		}
		if _, err := file.WriteAt(at, int64(n*page)); err != nil {
			t.Fatal(err)
		}
	}
	if err := file.Truncate(int64(size)); err != nil {
		t.Fatal(err)
	}
	return file, content
}

// flakyLink dials connections to Serve and cuts each after a number of bytes.
type link struct {
	t      *testing.T
	memory *os.File
	cut    func() int // returns the bytes until the cut; 0 for never
	serves sync.WaitGroup
	sent   atomic.Int64
	dials  int
	mu     sync.Mutex
}

type cutting struct {
	net.Conn
	left int
}

func (c *cutting) Read(p []byte) (int, error) {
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

func (l *link) Dial(ctx context.Context) (*wire.Conn, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.dials++
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	here, there := connOf(l.t, ends[0]), connOf(l.t, ends[1])
	l.serves.Go(func() {
		conn := wire.NewConn(there, wire.Options{})
		defer conn.Close()
		_ = Serve(context.Background(), conn, l.memory, func(n int) { l.sent.Add(int64(n)) }, func() int64 { return 0 })
	})
	return wire.NewConn(&cutting{here, l.cut()}, wire.Options{}), nil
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
func TestAllComes(t *testing.T) {
	const size = 8<<20 + 3*page // the last chunk is partial
	file, content := memoryFile(t, size)
	random := rand.New(rand.NewPCG(3, 4))
	for name, cut := range map[string]func() int{
		"whole": func() int { return 0 },
		"cut":   func() int { return 1 + random.IntN(1<<20) },
	} {
		t.Run(name, func(t *testing.T) {
			guest, link := newGuest(t, size), &link{t: t, memory: file, cut: cut}
			p := Start(Config{Taker: guest, Size: size, Dial: link.Dial, Patience: time.Minute, Log: slog.New(slog.DiscardHandler)})
			guest.want(7 * page) // as while QEMU loads the device state
			for !guest.Has(7 * page) {
				time.Sleep(time.Millisecond)
			}
			p.Begin()
			for n := range int64(200) {
				guest.want(n * 37 % (size / page) * page)
			}
			if err := p.Err(); err != nil {
				t.Fatal(err)
			}
			p.Close()
			link.serves.Wait()
			if !bytes.Equal(guest.memory, content) || p.Err() != nil {
				t.Error("the guest has another memory than before", p.Err())
			}
			if came, total := p.Progress(); came != total || total == 0 || total >= size {
				t.Errorf("%d of %d bytes have come, of %d", came, total, size)
			}
			if sent := link.sent.Load(); sent < 1<<20 || name == "whole" && sent > 2*size {
				t.Errorf("%d bytes were sent", sent)
			}
			if name == "cut" && link.dials < 4 {
				t.Errorf("dialled %d times only", link.dials)
			}
		})
	}
}

// TestSourceLost checks that a Pull fails if the memory is gone or stays unreachable.
func TestLost(t *testing.T) {
	for name, test := range map[string]struct{ dial, want error }{
		"gone":        {ErrGone, ErrGone},
		"unreachable": {errors.New("no way"), errLost},
	} {
		t.Run(name, func(t *testing.T) {
			guest := newGuest(t, 1<<20)
			p := Start(Config{
				Taker: guest, Size: 1 << 20, Patience: 300 * time.Millisecond, Log: slog.New(slog.DiscardHandler),
				Dial: func(context.Context) (*wire.Conn, error) { return nil, test.dial },
			})
			p.Begin()
			if err := p.Err(); !errors.Is(err, test.want) {
				t.Errorf("%v instead of %v", err, test.want)
			}
			p.Close()
			<-guest.closed
		})
	}
}

// TestClose checks that an aborted Pull closes its connections and reports the cancellation.
func TestClosed(t *testing.T) {
	file, _ := memoryFile(t, 1<<20)
	guest, link := newGuest(t, 1<<20), &link{t: t, memory: file, cut: func() int { return 0 }}
	p := Start(Config{Taker: guest, Size: 1 << 20, Dial: link.Dial, Patience: time.Minute, Log: slog.New(slog.DiscardHandler)})
	p.Close()
	link.serves.Wait()
	if err := p.Err(); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}

// TestRateLimit checks that background chunks obey the rate limit and that page faults bypass it.
func TestRate(t *testing.T) {
	const size, rate = 8 << 20, 1 << 20
	file, _ := memoryFile(t, size)
	synctest.Test(t, func(t *testing.T) {
		here, there := net.Pipe()
		defer here.Close()
		var sent atomic.Int64
		go func() {
			_ = Serve(t.Context(), wire.NewConn(there, wire.Options{}), file, func(n int) { sent.Add(int64(n)) }, func() int64 { return rate })
		}()
		conn, began := wire.NewConn(here, wire.Options{}), time.Now()
		_, err := Read(conn, 0, size)
		synctest.Wait()
		took, want := time.Since(began), time.Duration(sent.Load())*time.Second/rate
		if err != nil || took > want || took < want-time.Second/3 {
			t.Errorf("%d bytes in %v: %v", sent.Load(), took, err)
		}
		if _, err := Read(conn, 0, around); err != nil || time.Since(began) != took {
			t.Errorf("the guest waited for %v: %v", time.Since(began)-took, err)
		}
	})
}
