package undo

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"vmctl/store/durable"
)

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
