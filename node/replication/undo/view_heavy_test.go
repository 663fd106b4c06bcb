//go:build long || !race

package undo

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"testing"
)

// readView reads a whole view, and checks that reading only the ranges reported by NextDataRange
// gives the same content.
func readView(t *testing.T, v *PointInTimeView) []byte {
	t.Helper()
	all, some := make([]byte, v.Size()), make([]byte, v.Size())
	if n, err := v.ReadAt(all, 0); err != nil || n != len(all) {
		t.Fatalf("%d of %d bytes: %v", n, len(all), err)
	}
	for at := int64(0); ; {
		start, end, err := v.NextDataRange(at)
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil || start < at || end <= start {
			t.Fatalf("data from %d to %d, queried from %d: %v", start, end, at, err)
		}
		if _, err := v.ReadAt(some[start:end], start); err != nil {
			t.Fatal(err)
		}
		at = end
	}
	if !bytes.Equal(all, some) {
		t.Fatal("a reported hole contains data")
	}
	return all
}

// A view keeps showing the content at its marker during concurrent writes, and while markers are
// set, folded and dropped.
func TestViewUnderRandomChanges(t *testing.T) {
	const size = 9<<20 + 512
	d, err := Open(filepath.Join(t.TempDir(), "disk"), size)
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	now, sequence := make([]byte, size), uint64(0)
	was := map[uint64][]byte{}
	step := func() {
		switch viewRandom.IntN(8) {
		case 0:
			sequence++
			if err := d.SetRollbackMarker(sequence); err != nil {
				t.Error(err)
			}
			was[sequence] = bytes.Clone(now)
		case 1:
			if marks := d.RollbackMarkers(); len(marks) > 3 {
				if err := d.MergeRollbackMarkers(marks[0], marks[2]); err != nil {
					t.Error(err)
				}
			}
		default:
			writeOrZeroRandomly(t, d, now)
		}
	}
	kept, last := []byte(nil), ""
	for round := range 6 {
		for range 30 {
			step()
		}
		marks := d.RollbackMarkers()
		if len(marks) == 0 {
			continue
		}
		at := marks[viewRandom.IntN(len(marks))]
		name := fmt.Sprint(round)
		v, err := d.OpenPointInTimeView(at, name)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := d.OpenPointInTimeView(at, ""); err == nil {
			t.Error("a second view was opened")
		}
		want, stop := was[at], make(chan struct{})
		var writing sync.WaitGroup
		writing.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
					step()
				}
			}
		})
		func() {
			defer writing.Wait()
			defer close(stop)
			for range 3 {
				if !bytes.Equal(readView(t, v), want) {
					t.Errorf("the view of marker %d has wrong content", at)
				}
			}
		}()
		if err := d.DropRollbackMarkersBefore(sequence); err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(readView(t, v), want) {
			t.Errorf("the view of marker %d has wrong content after the marker was dropped", at)
		}
		if spans, known := d.ChangedSinceSavedSnapshot(last); known {
			for _, span := range spans {
				copy(kept[span.Start:span.End], want[span.Start:span.End])
			}
			if !bytes.Equal(kept, want) {
				t.Error("ChangedSinceSavedView missed a change")
			}
		} else if last != "" {
			t.Error("the changes since the saved view are unknown")
		}
		if err := v.Close(); err != nil {
			t.Fatal(err)
		}
		if viewRandom.IntN(3) > 0 {
			kept, last = bytes.Clone(want), name
			d.MarkViewSavedAsSnapshot(name)
		}
	}
	left, err := os.ReadDir(d.undoPath())
	if err != nil || len(left) != len(d.RollbackMarkers()) {
		t.Errorf("%d files remain for %d markers: %v", len(left), len(d.RollbackMarkers()), err)
	}
}
