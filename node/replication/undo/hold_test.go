package undo

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/store/durable"
)

// The old content is durable before it is overwritten.
func TestHoldIsDurableBeforeTheWrite(t *testing.T) {
	var changes []durable.FileChange
	files := durable.FileSystem{BeforeChange: func(c durable.FileChange) error {
		c.Data = bytes.Clone(c.Data)
		changes = append(changes, c)
		return nil
	}}
	d, err := OpenWithFileSystem(files, filepath.Join(t.TempDir(), "d"), 1<<20)
	must(t, err)
	defer d.Close()
	write := func(first byte, off int64) {
		_, err := d.WriteAt(bytes.Repeat([]byte{first}, 4096), off)
		must(t, err)
	}
	write(1, 0)
	must(t, d.PreservePreResyncContent())
	for _, prepared := range []bool{false, true} {
		changes = nil
		if prepared {
			must(t, d.PreserveBlocksBeforeWrite(8192, 4096))
			must(t, d.PreserveBlocksBeforeWrite(16384, 4096))
			must(t, d.SyncPreservedBlocks())
			write(2, 8192)
			write(2, 16384)
		} else {
			write(2, 0)
		}
		logged, synced := 0, 0
		for _, c := range changes {
			switch isLog := strings.HasPrefix(filepath.Base(c.Path), holdName); {
			case isLog && c.Kind == durable.Write:
				logged, synced = logged+1, 0
			case isLog && c.Kind == durable.Sync:
				synced++
			case c.Kind == durable.Write && (logged == 0 || synced == 0):
				t.Errorf("prepared %v: the image was written after %d log writes and %d syncs, want at least one of each", prepared, logged, synced)
			}
		}
	}
}

// A torn tail beyond the durable part of a pre-resync undo log is truncated. Corruption within the
// durable part is detected, and leaves the image unchanged.
func TestTornHold(t *testing.T) {
	make4 := func(t *testing.T) (path string, ends []int64) {
		path = filepath.Join(t.TempDir(), "d")
		d := mustOpen(t, path, 1<<20)
		_, err := d.WriteAt(bytes.Repeat([]byte{7}, 1<<20), 0)
		must(t, err)
		must(t, d.PreservePreResyncContent())
		for i := range int64(4) {
			_, err := d.WriteAt(make([]byte, 4096), i*65536)
			must(t, err)
			ends = append(ends, d.PreResyncLogBytes())
		}
		must(t, d.PreserveBlocksBeforeWrite(5*65536, 4096)) // not durable, and its block is not overwritten
		ends = append(ends, d.PreResyncLogBytes())
		must(t, d.Close())
		return path, ends
	}
	for name, c := range map[string]struct {
		at   int // index of the record to corrupt
		want error
	}{"last, not durable": {4, nil}, "first": {0, ErrDamaged}, "header of the second": {-1, ErrDamaged}} {
		t.Run(name, func(t *testing.T) {
			path, ends := make4(t)
			log := filepath.Join(path+".undo", holdName)
			raw, err := os.ReadFile(log)
			must(t, err)
			if c.at < 0 {
				clear(raw[ends[0] : ends[0]+8])
			} else {
				raw[ends[c.at]-100] ^= 1
			}
			must(t, os.WriteFile(log, raw, 0o600))
			d := mustOpen(t, path, 1<<20)
			before := content(t, d)
			if err := d.RestorePreResyncContent(); !errors.Is(err, c.want) || (err == nil) != (c.want == nil) {
				t.Fatalf("Restore: %v, want %v", err, c.want)
			}
			want := bytes.Repeat([]byte{7}, 1<<20)
			if c.want != nil {
				want = before
			}
			if !bytes.Equal(content(t, d), want) {
				t.Error("wrong disk content after RestoreHeldContent")
			}
		})
	}
}

// A failed sync marks the pre-resync undo log damaged, even if a later sync succeeds.
func TestFailedSyncDamagesHold(t *testing.T) {
	broken := errors.New("input/output error")
	fail := false
	files := durable.FileSystem{BeforeChange: func(c durable.FileChange) error {
		if fail && c.Kind == durable.Sync && strings.HasPrefix(filepath.Base(c.Path), holdName) {
			return broken
		}
		return nil
	}}
	d, err := OpenWithFileSystem(files, filepath.Join(t.TempDir(), "d"), 1<<20)
	must(t, err)
	defer d.Close()
	must(t, d.PreservePreResyncContent())
	fail = true
	must(t, d.PreserveBlocksBeforeWrite(0, 4096))
	if err := d.SyncPreservedBlocks(); !errors.Is(err, broken) {
		t.Errorf("SyncHold: %v", err)
	}
	fail = false
	must(t, d.SyncPreservedBlocks())
	if err := d.CheckPreResyncContent(); !errors.Is(err, ErrDamaged) {
		t.Errorf("after a sync that failed: %v", err)
	}
}
