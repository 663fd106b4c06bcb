package undo

import (
	"bytes"
	"errors"
	"path/filepath"
	"testing"

	"vmctl/store/durable"
	"vmctl/store/seedtest"
)

var viewRandom = seedtest.NewRand()

// writeOrZeroRandomly writes or zeroes a random range of both the disk and the model.
func writeOrZeroRandomly(t *testing.T, d *Disk, model []byte) {
	off := viewRandom.Int64N(int64(len(model)))
	length := min(viewRandom.Int64N(200<<10)+1, int64(len(model))-off)
	if viewRandom.IntN(4) == 0 {
		if err := d.Zero(off, length); err != nil {
			t.Error(err)
		}
		clear(model[off : off+length])
		return
	}
	data := bytes.Repeat([]byte{byte(viewRandom.IntN(255) + 1)}, int(length))
	if _, err := d.WriteAt(data, off); err != nil {
		t.Error(err)
	}
	copy(model[off:], data)
}

// After a rollback, reading a view fails rather than returning wrong data.
func TestRollbackInvalidatesView(t *testing.T) {
	d, err := Open(filepath.Join(t.TempDir(), "disk"), 1<<20)
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	if _, err := d.OpenPointInTimeView(1, ""); !errors.Is(err, ErrNoSuchMarker) {
		t.Errorf("without a marker: %v", err)
	}
	writeOrZeroRandomly(t, d, make([]byte, 1<<20))
	if err := d.SetRollbackMarker(1); err != nil {
		t.Fatal(err)
	}
	writeOrZeroRandomly(t, d, make([]byte, 1<<20))
	v, err := d.OpenPointInTimeView(1, "")
	if err != nil {
		t.Fatal(err)
	}
	if err := d.Rollback(1); err != nil {
		t.Fatal(err)
	}
	if _, err := v.ReadAt(make([]byte, 9), 0); !errors.Is(err, errViewInvalid) {
		t.Errorf("after a rollback: %v", err)
	}
	if err := v.Close(); err != nil {
		t.Error(err)
	}
}

// A view at a marker from before the disk grew has the old content in the former partial last block,
// and zeroes after it.
func TestViewOfGrownDisk(t *testing.T) {
	const small, large = 2*blockSize + 1024, 4 * blockSize
	for _, writeAfterGrowth := range []bool{false, true} {
		path := filepath.Join(t.TempDir(), "disk")
		fill := func(d *Disk, value byte) {
			_, err := d.WriteAt(bytes.Repeat([]byte{value}, int(d.Size())), 0)
			must(t, err)
		}
		d := mustOpen(t, path, small)
		fill(d, 1)
		must(t, d.SetRollbackMarker(1))
		fill(d, 2)
		must(t, d.Close())
		must(t, GrowImage(durable.FileSystem{}, path, small, large))
		d = mustOpen(t, path, large)
		if writeAfterGrowth {
			fill(d, 3)
		}
		v, err := d.OpenPointInTimeView(1, "")
		must(t, err)
		want := append(bytes.Repeat([]byte{1}, small), make([]byte, large-small)...)
		for _, off := range []int{0, small - 512, small + 512} {
			got := make([]byte, large-off)
			if _, err := v.ReadAt(got, int64(off)); err != nil || !bytes.Equal(got, want[off:]) {
				t.Errorf("write after growth %t: wrong content from offset %d: %v", writeAfterGrowth, off, err)
			}
		}
		must(t, v.Close())
	}
}
