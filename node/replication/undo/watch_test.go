package undo

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/store/durable"
)

const watchedSize = 1 << 20

var thisBoot = Boot{ID: "this"}

func openWatched(t testing.TB, path string) *Disk {
	t.Helper()
	d, err := Open(path, watchedSize)
	if err == nil {
		t.Cleanup(func() { d.Close() })
		err = d.Watch(thisBoot)
	}
	if err != nil {
		t.Fatal(err)
	}
	return d
}

func writeLastBlock(d *Disk) error {
	_, err := d.WriteAt(make([]byte, blockSize), watchedSize-blockSize)
	return err
}

// overwriteLater sets the time too, because a file system's clock may not have ticked since the last write.
func overwriteLater(path string) error {
	later := time.Now().Add(time.Second)
	return errors.Join(os.WriteFile(path, make([]byte, watchedSize), 0o600), os.Chtimes(path, later, later))
}

func TestOwnWriteDoesNotHideAChange(t *testing.T) {
	for name, change := range map[string]func(path string) error{
		"cut short":   func(path string) error { return os.Truncate(path, blockSize) },
		"emptied":     func(path string) error { return os.Truncate(path, 0) },
		"grown":       func(path string) error { return os.Truncate(path, 2*watchedSize) },
		"overwritten": overwriteLater,
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "image")
			d := openWatched(t, path)
			if err := errors.Join(writeLastBlock(d), d.Zero(0, blockSize), d.CheckImage(), change(path)); err != nil {
				t.Fatal(err)
			}

			if err := writeLastBlock(d); !errors.Is(err, ErrModified) {
				t.Errorf("the next write returns %v", err)
			}
			if err := d.CheckImage(); !errors.Is(err, ErrModified) {
				t.Errorf("the check returns %v", err)
			}
			if err := CheckImage(path, path, Boot{ID: "next"}); !errors.Is(err, ErrModified) {
				t.Errorf("after a reboot the check returns %v", err)
			}
		})
	}
}

func TestNextProcessTellsOwnWritesFromAChange(t *testing.T) {
	path := filepath.Join(t.TempDir(), "image")
	d := openWatched(t, path)
	d.Seal()
	if err := errors.Join(d.Close(), writeLastBlock(openWatched(t, path)), CheckImage(path, path, thisBoot)); err != nil {
		t.Fatalf("after an own write: %v", err)
	}

	if err := overwriteLater(path); err != nil {
		t.Fatal(err)
	}
	if err := CheckImage(path, path, thisBoot); !errors.Is(err, ErrModified) {
		t.Errorf("after a change the check returns %v", err)
	}
}

func TestChangeRightAfterTheLastWriteOfADeadProcessIsNoticed(t *testing.T) {
	for name, write := range map[string]func(*Disk) error{
		"write": writeLastBlock,
		"hole":  func(d *Disk) error { return d.Zero(0, blockSize) },
		"batch": func(d *Disk) error {
			d.BeginBatch()
			defer d.EndBatch()
			return errors.Join(writeLastBlock(d), d.CheckImage(), writeLastBlock(d), writeLastBlock(d))
		},
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "image")
			d := openWatched(t, path)
			err := errors.Join(write(d), d.Close(), CheckImage(path, path, thisBoot)) // without Seal, Close leaves what a kill does
			if err != nil {
				t.Fatalf("after an own write: %v", err)
			}

			written, err := d.ModTime()
			if err != nil {
				t.Fatal(err)
			}
			later := written.Add(time.Millisecond)
			err = errors.Join(os.Chtimes(path, later, later), CheckImage(path, path, thisBoot))
			if !errors.Is(err, ErrModified) {
				t.Errorf("after a change the check returns %v", err)
			}
		})
	}
}

func TestDeathInABatchLeavesAnIntactImage(t *testing.T) {
	path := filepath.Join(t.TempDir(), "image")
	d := openWatched(t, path)
	d.BeginBatch()
	err := errors.Join(writeLastBlock(d), writeLastBlock(d), d.Close(), CheckImage(path, path, thisBoot))
	if err != nil {
		t.Error(err)
	}
}

func TestBatchDoesNotHideAnEarlierChange(t *testing.T) {
	path := filepath.Join(t.TempDir(), "image")
	d := openWatched(t, path)
	if err := overwriteLater(path); err != nil {
		t.Fatal(err)
	}

	d.BeginBatch()
	defer d.EndBatch()
	if err := writeLastBlock(d); !errors.Is(err, ErrModified) {
		t.Errorf("the write returns %v", err)
	}
}

func TestWatchAtRestWritesNothing(t *testing.T) {
	path := filepath.Join(t.TempDir(), "image")
	d := openWatched(t, path)
	longAgo := time.Unix(1, 0)
	err := errors.Join(writeLastBlock(d), os.Chtimes(stampPath(path), longAgo, longAgo), d.CheckImage(), d.CheckImage())
	if err != nil {
		t.Fatal(err)
	}

	info, err := os.Stat(stampPath(path))
	if err != nil {
		t.Fatal(err)
	}
	if !info.ModTime().Equal(longAgo) {
		t.Error("a check has written the stamp")
	}
}

// A process that is killed while it punches a hole leaves the time at which the kernel has finished.
func TestSlowHoleIsAnOwnWrite(t *testing.T) {
	path := filepath.Join(t.TempDir(), "image")
	afterKill := errors.New("no hole was punched")
	files := durable.FileSystem{BeforeChange: func(change durable.FileChange) error {
		if change.Kind == durable.PunchHole {
			finished := time.Now().Add(20 * time.Second)
			afterKill = errors.Join(os.Chtimes(path, finished, finished), CheckImage(path, path, thisBoot))
		}
		return nil
	}}
	d, err := OpenWithFileSystem(files, path, watchedSize)
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()

	if err := errors.Join(d.Watch(thisBoot), writeLastBlock(d), d.Zero(0, watchedSize)); err != nil {
		t.Fatal(err)
	}
	if afterKill != nil {
		t.Errorf("after a kill the check returns %v", afterKill)
	}

	if err := overwriteLater(path); err != nil {
		t.Fatal(err)
	}
	if err := CheckImage(path, path, thisBoot); !errors.Is(err, ErrModified) {
		t.Errorf("after a change that follows the hole, the check returns %v", err)
	}
}

func TestDeletedUndoLogsAreNoticed(t *testing.T) {
	path := filepath.Join(t.TempDir(), "image")
	d := openWatched(t, path)
	if err := DiscardLog(path); err != nil {
		t.Fatal(err)
	}
	if err := d.CheckImage(); !errors.Is(err, ErrModified) {
		t.Errorf("the check returns %v", err)
	}
}

func TestStampAdmits(t *testing.T) {
	const second = int64(time.Second)
	open := stamp{Boot: thisBoot.sum(), Inode: 7, From: 100 * second, Until: 200 * second}
	final := open
	final.IsFinal = true
	next := Boot{ID: "next", Time: time.Unix(1000, 0)}

	for name, c := range map[string]struct {
		stamp    stamp
		inode    uint64
		modified int64
		boot     Boot
		want     bool
	}{
		"no stamp":                            {stamp{}, 7, 300, thisBoot, true},
		"an own write":                        {open, 7, 150, thisBoot, true},
		"a later write":                       {open, 7, 201, thisBoot, false},
		"an older copy with its times":        {open, 7, 99, thisBoot, false},
		"another file":                        {open, 8, 150, thisBoot, false},
		"a power cut has lost the stamp":      {open, 7, 999, next, true},
		"a power cut has lost the time":       {final, 7, 99, next, true},
		"a write since the boot":              {open, 7, 1000, next, false},
		"a write between shutdown and boot":   {final, 7, 500, next, false},
		"the clock was set back at that boot": {open, 7, 150, Boot{ID: "next", Time: time.Unix(50, 0)}, true},
		"the clock is behind the last writes": {open, 7, 230, Boot{ID: "next", Time: time.Unix(210, 0)}, true},
	} {
		if got := c.stamp.admits(c.inode, c.modified*second, c.modified*second, c.boot); got != c.want {
			t.Errorf("%s: admitted is %v", name, got)
		}
	}
}

func TestOlderCopyIsNoticedAfterAReboot(t *testing.T) {
	for name, isFinal := range map[string]bool{"shutdown": true, "power cut": false} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "image")
			written := time.Now().Add(-time.Hour)
			left := stamp{Boot: thisBoot.sum(), From: written.UnixNano(), Until: written.UnixNano(), IsFinal: isFinal}
			next := Boot{ID: "next", Time: time.Now().Add(time.Hour)}
			err := errors.Join(openWatched(t, path).Close(), os.WriteFile(stampPath(path), left.encode(), 0o600))
			if err := errors.Join(err, os.Chtimes(path, written, written), CheckImage(path, path, next)); err != nil {
				t.Fatalf("with only a new change time: %v", err)
			}

			older := written.Add(-time.Second)
			if err := errors.Join(os.Chtimes(path, older, older), CheckImage(path, path, next)); !errors.Is(err, ErrModified) {
				t.Errorf("the check returns %v", err)
			}
		})
	}
}

func BenchmarkWatchedWrite(b *testing.B) {
	for name, isWatched := range map[string]bool{"watched": true, "unwatched": false} {
		b.Run(name, func(b *testing.B) {
			d := openWatched(b, filepath.Join(b.TempDir(), "image"))
			if !isWatched {
				d.watch.close()
				d.watch = nil
			}
			for b.Loop() {
				if err := writeLastBlock(d); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
