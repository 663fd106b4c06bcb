package uffd

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// heldDisk is a file without a page cache, whose reads wait for the test. The kernel pins the
// reader's pages before it asks for the data.
type heldDisk struct {
	fs.Inode
	fd             int
	asked, release chan struct{}
}

const diskByte = 0xd1

func (d *heldDisk) Open(context.Context, uint32) (fs.FileHandle, uint32, syscall.Errno) {
	return nil, fuse.FOPEN_DIRECT_IO, 0
}

func (d *heldDisk) Read(_ context.Context, _ fs.FileHandle, into []byte, _ int64) (fuse.ReadResult, syscall.Errno) {
	d.asked <- struct{}{}
	<-d.release
	return fuse.ReadResultData(bytes.Repeat([]byte{diskByte}, len(into))), 0
}

func newHeldDisk(t *testing.T) *heldDisk {
	t.Helper()
	d, root, dir := &heldDisk{asked: make(chan struct{}), release: make(chan struct{})}, &fs.Inode{}, t.TempDir()
	server, err := fs.Mount(dir, root, &fs.Options{
		MountOptions: fuse.MountOptions{DirectMountStrict: true},
		OnAdd: func(ctx context.Context) {
			root.AddChild("disk", root.NewPersistentInode(ctx, d, fs.StableAttr{}), false)
		},
	})
	must(t, err)
	d.fd, err = unix.Open(filepath.Join(dir, "disk"), unix.O_RDONLY|unix.O_CLOEXEC, 0)
	t.Cleanup(func() { must(t, errors.Join(unix.Close(d.fd), server.Unmount())) })
	must(t, err)
	return d
}

// worker stands for a worker thread of QEMU. The tracker takes all other threads for vCPUs.
type worker struct {
	thread int
	jobs   chan func()
}

func newWorker(t *testing.T) *worker {
	w, started := &worker{jobs: make(chan func())}, make(chan struct{})
	var running sync.WaitGroup
	running.Go(func() {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		w.thread = unix.Gettid()
		close(started)
		for job := range w.jobs {
			job()
		}
	})
	t.Cleanup(func() { close(w.jobs); running.Wait() })
	<-started
	return w
}

func (w *worker) otherThreads() (threads []int, err error) {
	entries, err := os.ReadDir("/proc/self/task")
	for _, entry := range entries {
		if thread, _ := strconv.Atoi(entry.Name()); thread != w.thread {
			threads = append(threads, thread)
		}
	}
	return threads, err
}

// awaitSleep returns when the worker is blocked, so that the tracker's result is exact.
func (w *worker) awaitSleep(t *testing.T, g *trackedRAM) {
	for call := "running\n"; call == "running\n"; runtime.Gosched() {
		var err error
		call, err = g.pins.readThreadFile(w.thread, "syscall")
		must(t, err)
	}
}

func (g *trackedRAM) watch(t *testing.T, w *worker) {
	var err error
	g.pins, err = newPinFinder(os.Getpid(), g.mapping, w.otherThreads)
	must(t, err)
}

// pagesOf returns the pages that Collect or Peek reports.
func pagesOf(t *testing.T, list func(add func(first, count uint64)) error) (pages []uint64) {
	t.Helper()
	must(t, list(func(first, count uint64) {
		for page := range count {
			pages = append(pages, first+page)
		}
	}))
	slices.Sort(pages)
	return slices.Compact(pages)
}

func TestDirectReadInFlightStaysDirty(t *testing.T) {
	forEachMode(t, func(t *testing.T, mode WriteFaultMode, huge string) {
		for name, c := range map[string]struct {
			read func(fd int, ram []byte) (int, error)
			want []uint64
		}{
			"pread": {func(fd int, ram []byte) (int, error) { return unix.Pread(fd, ram[5*pageSize+512:][:pageSize], 0) }, []uint64{5, 6}},
			"preadv": {func(fd int, ram []byte) (int, error) {
				return unix.Preadv(fd, [][]byte{ram[chunkSize:][:2*pageSize], make([]byte, pageSize), ram[7*pageSize:][:pageSize]}, 0)
			}, []uint64{7, chunkPages, chunkPages + 1}},
		} {
			t.Run(name, func(t *testing.T) {
				g, disk, w := newTrackedRAM(t, mode, huge, 2*chunkSize), newHeldDisk(t), newWorker(t)
				g.watch(t, w)
				done := make(chan error, 1)
				w.jobs <- func() { _, err := c.read(disk.fd, g.ram); done <- err }
				<-disk.asked
				w.awaitSleep(t, g)
				g.collect(t)
				for pass := range 3 {
					if got := pagesOf(t, g.Collect); !slices.Equal(got, c.want) {
						t.Errorf("pass %d during the read reports the pages %v, want %v", pass, got, c.want)
					}
				}
				close(disk.release)
				must(t, <-done)
				peek := func(add func(first, count uint64)) error { return g.Peek(0, 2*chunkPages, add) }
				w.awaitSleep(t, g)
				// An abandoned pause, the next pause, and the next pre-copy pass.
				for step, list := range []func(func(first, count uint64)) error{peek, peek, g.Collect} {
					if got := pagesOf(t, list); !slices.Equal(got, c.want) || g.ram[c.want[0]*pageSize+512] != diskByte {
						t.Errorf("step %d after the read reports the pages %v, want %v", step, got, c.want)
					}
				}
				if pages := g.collect(t); pages != 0 {
					t.Errorf("%d pages stay dirty for good", pages)
				}
			})
		}
	})
}

// A thread that keeps running could be in any read, unless it is a vCPU.
func TestRunningThreadKeepsPagesDirty(t *testing.T) {
	g, w := newTrackedRAM(t, Sync, "never", chunkSize), newWorker(t)
	var stop atomic.Bool
	defer stop.Store(true)
	spinning := make(chan struct{})
	w.jobs <- func() {
		for close(spinning); !stop.Load(); {
		}
	}
	<-spinning
	g.watch(t, w)
	// The Go scheduler puts the worker to sleep now and then, in which case nothing stays dirty.
	kept := false
	for range 100 {
		g.ram[pageSize]++
		if g.collect(t); len(g.pinned) > 0 {
			kept = slices.Contains(pagesOf(t, g.Collect), 1)
			break
		}
	}
	if !kept {
		t.Error("a page became clean while a worker was running")
	}
	g.watch(t, &worker{})
	g.ram[pageSize]++
	if first, second := g.collect(t), g.collect(t); first == 0 || second != 0 {
		t.Errorf("with only vCPUs running, %d and then %d pages are dirty", first, second)
	}
}

func TestBuffersOfSystemCalls(t *testing.T) {
	f := &pinFinder{pid: os.Getpid(), mapping: AddressRange{0x10000, 0x8000}}
	pread, pwrite, preadv := strconv.Itoa(unix.SYS_PREAD64), strconv.Itoa(unix.SYS_PWRITE64), strconv.Itoa(unix.SYS_PREADV)
	for call, want := range map[string][]pageRun{
		pread + " 0x3 0x11fff 0x2 0x0":                {{1, 2}},
		pread + " 0x3 0x17000 0xffffffffffffffff 0x0": {{7, 1}},
		pread + " 0x3 0xf000 0x1000 0x0":              nil,
		pread + " 0x3 0x18000 0x1000 0x0":             nil,
		pwrite + " 0x3 0x11000 0x1000 0x0":            nil,
		preadv + " 0x3 0x8 0xffffffff 0x0":            nil, // the iovecs have been unmapped
		"-1 0x7ffd 0x5555":                            nil,
	} {
		if got, err := f.appendBuffers(nil, call); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s: %v, %v; want %v", call, got, err, want)
		}
	}
}
