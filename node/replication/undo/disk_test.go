package undo

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/store/durable"
)

// A disk that is closed during concurrent reads can be reopened immediately. The readers do not
// keep it locked.
func TestClosedUnderReadersCanBeOpened(t *testing.T) {
	path := filepath.Join(t.TempDir(), "disk")
	for range 200 {
		d, err := Open(path, 4<<20)
		must(t, err)
		var readers sync.WaitGroup
		for range 4 {
			readers.Go(func() {
				for off := int64(0); ; off = (off + ChunkSize) % (4 << 20) {
					if _, err := d.Hash(off, ChunkSize); err != nil {
						return
					}
				}
			})
		}
		_, err = d.WriteAt([]byte("x"), 0)
		must(t, err)
		must(t, d.Close())
		again, err := Open(path, 4<<20)
		if err != nil {
			t.Fatal(err)
		}
		must(t, again.Close())
		readers.Wait()
	}
}

// However many markers are merged away, the undo log stays within three times the disk size: once
// for the retained marker and once for each of the last two markers.
func TestFoldBoundsTheLog(t *testing.T) {
	const size = 1 << 20
	random := rand.New(rand.NewPCG(1, 1))
	d := mustOpen(t, filepath.Join(t.TempDir(), "disk"), size)
	model := make([]byte, size)
	for range 20 {
		changeRandomly(t, random, d, model)
	}
	kept := bytes.Clone(model)
	must(t, d.SetRollbackMarker(1))
	for mark := uint64(2); mark < 60; mark++ {
		for range 20 {
			changeRandomly(t, random, d, model)
		}
		must(t, d.MergeRollbackMarkers(1, mark))
		must(t, d.SetRollbackMarker(mark))
		if n := len(d.RollbackMarkers()); n > 3 {
			t.Fatalf("markers %v", d.RollbackMarkers())
		}
		if used, limit := d.LogBytes(), int64(3*(size+size/blockSize*headerSize)); used > limit {
			t.Fatalf("after marker %d the log has %d bytes, want at most %d", mark, used, limit)
		}
	}
	must(t, d.Rollback(1))
	if !bytes.Equal(content(t, d), kept) {
		t.Error("wrong content after rollback to the retained marker")
	}
	must(t, d.MergeRollbackMarkers(7, 9)) // no such marker
}

// readDiskFiles returns the contents of an image and its undo files by path.
func readDiskFiles(t *testing.T, path string) map[string][]byte {
	t.Helper()
	names, err := filepath.Glob(path + ".undo/*")
	must(t, err)
	all := map[string][]byte{}
	for _, name := range append(names, path) {
		data, err := os.ReadFile(name)
		must(t, err)
		all[name] = data
	}
	return all
}

// An operation that fails on a full disk leaves nothing behind: neither a temporary file nor a
// pre-resync undo log whose creation was reported as failed.
func TestNothingIsLeftOnAFullDisk(t *testing.T) {
	for name, operation := range map[string]func(*Disk) error{
		"hold":     (*Disk).PreservePreResyncContent,
		"mark":     func(d *Disk) error { return d.SetRollbackMarker(2) },
		"rollback": func(d *Disk) error { return d.Rollback(1) },
	} {
		t.Run(name, func(t *testing.T) {
			failed := 0
			for fail := 1; failed == fail-1; fail++ { // fail each file change in turn, until none is left
				path := filepath.Join(t.TempDir(), fmt.Sprint(fail))
				changes := 0
				full := durable.FileSystem{}
				d, err := OpenWithFileSystem(durable.FileSystem{BeforeChange: func(c durable.FileChange) error {
					if full.BeforeChange == nil {
						return nil
					}
					return full.BeforeChange(c)
				}}, path, 1<<20)
				must(t, err)
				must(t, d.SetRollbackMarker(1))
				must(t, d.Sync())
				before := undoFileNames(t, d)
				full.BeforeChange = func(c durable.FileChange) error {
					if !strings.HasPrefix(c.Path, path) || c.Kind == durable.Remove {
						return nil // removal needs no space
					}
					if changes++; changes == fail {
						failed++
						return syscall.ENOSPC
					}
					return nil
				}
				if err := operation(d); (err != nil) != (failed == fail) {
					t.Fatalf("failure injected at file operation %d of %d: got %v", fail, changes, err)
				}
				if got := undoFileNames(t, d); failed == fail && got != before {
					t.Errorf("file operation %d failed and left %s, want %s", fail, got, before)
				}
				must(t, d.Close())
			}
			if failed == 0 {
				t.Error("no failure was injected")
			}
		})
	}
}

func undoFileNames(t *testing.T, d *Disk) string {
	t.Helper()
	entries, err := os.ReadDir(d.undoPath())
	must(t, err)
	var list []string
	for _, e := range entries {
		if e.Name() != intentName { // remains until the rollback is done
			list = append(list, e.Name())
		}
	}
	return strings.Join(list, " ")
}

// GrowImage rejects an image that is open or does not have the stated size.
func TestGrowRefuses(t *testing.T) {
	path := filepath.Join(t.TempDir(), "d")
	d := mustOpen(t, path, 10240)
	if err := GrowImage(durable.FileSystem{}, path, 10240, 20480); !errors.Is(err, errInUse) {
		t.Errorf("an open disk: %v", err)
	}
	must(t, d.Close())
	for _, sizes := range [][2]int64{{5120, 20480}, {20480, 10240}, {5120, 8192}} {
		if err := GrowImage(durable.FileSystem{}, path, sizes[0], sizes[1]); !errors.Is(err, ErrWrongDiskSize) {
			t.Errorf("10240 bytes, from %d to %d: %v", sizes[0], sizes[1], err)
		}
	}
	if info, err := os.Stat(path); err != nil || info.Size() != 10240 {
		t.Errorf("a refused Grow changed the image: %v %v", info, err)
	}
	if err := GrowImage(durable.FileSystem{}, path+"x", 1, 2); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("no disk: %v", err)
	}
	// A segment written for a larger disk is treated as damaged.
	d = mustOpen(t, path, 10240)
	must(t, d.SetRollbackMarker(1))
	must(t, d.Close())
	must(t, os.Truncate(path, 5120))
	d = mustOpen(t, path, 5120)
	if err := d.Rollback(1); !errors.Is(err, ErrDamaged) {
		t.Errorf("a segment of a larger disk: %v", err)
	}
}

// A child process has a copy of every descriptor until it executes its program.
func TestCloseUnlocksDespiteACopyOfTheDescriptor(t *testing.T) {
	path := filepath.Join(t.TempDir(), "d")
	d := mustOpen(t, path, 10240)
	inherited, err := unix.Dup(int(d.image.Fd()))
	must(t, err)
	defer unix.Close(inherited)

	must(t, d.Close())
	must(t, GrowImage(durable.FileSystem{}, path, 10240, 20480))
}
