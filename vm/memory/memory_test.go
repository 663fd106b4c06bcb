package memory

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// guest is a RAM file with a writable mapping that stands in for QEMU's.
type guest struct {
	path string
	ram  []byte
}

// newGuest creates guest RAM on tmpfs, as a memfd that can be opened by path.
func newGuest(t testing.TB, size int) *guest {
	t.Helper()
	fd, err := unix.MemfdCreate("ram", 0)
	if err != nil {
		t.Fatal(err)
	}
	file := os.NewFile(uintptr(fd), "ram")
	t.Cleanup(func() { file.Close() })
	return mapGuest(t, file, fmt.Sprintf("/proc/self/fd/%d", fd), size)
}

// newGuestOnDisk creates guest RAM on an ordinary file system.
func newGuestOnDisk(t testing.TB, size int) *guest {
	t.Helper()
	path := filepath.Join(t.TempDir(), "ram")
	file, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	return mapGuest(t, file, path, size)
}

func mapGuest(t testing.TB, file *os.File, path string, size int) *guest {
	t.Helper()
	if err := file.Truncate(int64(size)); err != nil {
		t.Fatal(err)
	}
	ram, err := unix.Mmap(int(file.Fd()), 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unix.Munmap(ram) })
	return &guest{path, ram}
}

func (g *guest) page(i int) []byte { return g.ram[i*PageSize : (i+1)*PageSize] }

func (g *guest) image(t testing.TB) *Image {
	t.Helper()
	image, err := OpenImage(g.path, int64(len(g.ram)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = image.Close() })
	return image
}

// newCopier returns an IncrementalRAMCopier for the guest. If log is nil, every page is dirty.
func (g *guest) newCopier(t testing.TB, log *DirtyLog) *IncrementalRAMCopier {
	t.Helper()
	image := g.image(t)
	c, err := NewCopier(image, cmp.Or(log, NewAlwaysDirtyLog(image.PageCount())))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

// scribble changes n random pages the way guests do: one byte, the entire page, or clearing it.
func scribble(rng *rand.Rand, ram []byte, n int) {
	for range n {
		page := ram[rng.IntN(len(ram)/PageSize)*PageSize:][:PageSize]
		switch rng.IntN(4) {
		case 0:
			clear(page)
		case 1:
			page[rng.IntN(PageSize)]++
		case 2:
			for i := 0; i < PageSize; i += 8 {
				page[i] = byte(rng.Uint32())
			}
		default:
			for i := 0; i < PageSize; i += 16 {
				page[i] = byte(i * (1 + rng.IntN(3)))
			}
		}
	}
}

// catchUp copies all dirty pages, as during a checkpoint pause.
func catchUp(t testing.TB, c *IncrementalRAMCopier) CopyStats {
	t.Helper()
	c.CollectDirtyWhilePaused()
	stats, err := c.FillBuffer(context.Background(), math.MaxInt64, 2)
	if err != nil {
		t.Fatal(err)
	}
	return stats
}
