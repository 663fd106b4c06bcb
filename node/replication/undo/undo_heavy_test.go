//go:build long || !race

package undo

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/store/durable"
)

// After random writes, markers, reopens and drops, a rollback matches the copy taken at the marker.
func TestRollbackEqualsTheCopy(t *testing.T) {
	for seed := range uint64(25) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			random := rand.New(rand.NewPCG(seed, 7))
			size := int64(1<<20 + random.IntN(9000)) // rarely a multiple of the block size
			path := filepath.Join(t.TempDir(), "disk")
			d := mustOpen(t, path, size)
			model := make([]byte, size)
			copies := map[uint64][]byte{}
			var marks []uint64
			next := uint64(1)
			for range 60 {
				switch action := random.IntN(20); {
				case action < 13:
					changeRandomly(t, random, d, model)
				case action < 16:
					must(t, d.SetRollbackMarker(next))
					copies[next] = bytes.Clone(model)
					marks = append(marks, next)
					next += 1 + random.Uint64N(3)
				case action < 17:
					must(t, d.Sync())
				case action < 18:
					must(t, d.Close())
					d = mustOpen(t, path, size)
				case action < 19 && len(marks) > 3 && random.IntN(2) == 0:
					must(t, d.MergeRollbackMarkers(marks[1], marks[len(marks)-1]))
					marks = slices.Delete(marks, 2, len(marks)-1)
				case action < 19 && len(marks) > 2:
					must(t, d.DropRollbackMarkersBefore(marks[1]))
					marks = marks[1:]
				case len(marks) > 0:
					i := random.IntN(len(marks))
					must(t, d.Rollback(marks[i]))
					model = bytes.Clone(copies[marks[i]])
					marks = marks[:i+1]
				}
				if got := d.RollbackMarkers(); !slices.Equal(got, marks) {
					t.Fatalf("markers %v, want %v", got, marks)
				}
			}
			if !bytes.Equal(content(t, d), model) {
				t.Fatal("content before the last rollback is wrong")
			}
			for _, mark := range slices.Backward(marks) {
				must(t, d.Rollback(mark))
				if !bytes.Equal(content(t, d), copies[mark]) {
					t.Fatalf("rollback to %d differs from the reference copy", mark)
				}
			}
		})
	}
}

// After MergeRollbackMarkers is interrupted at any byte, the disk still rolls back to every remaining marker.
func TestInterruptedFold(t *testing.T) {
	dir := t.TempDir()
	random := rand.New(rand.NewPCG(2, 1))
	path := filepath.Join(dir, "disk")
	const size = 100_000
	d := mustOpen(t, path, size)
	model := make([]byte, size)
	copies := map[uint64][]byte{}
	for mark := uint64(1); mark < 5; mark++ {
		copies[mark] = bytes.Clone(model)
		must(t, d.SetRollbackMarker(mark))
		for range 3 {
			changeRandomly(t, random, d, model)
		}
	}
	before := readDiskFiles(t, path)
	must(t, d.MergeRollbackMarkers(1, 4))
	must(t, d.Close())
	after := readDiskFiles(t, path)
	whole := after[segmentPath(path+".undo", 1)]
	old := before[segmentPath(path+".undo", 1)]
	if len(whole) <= len(old) {
		t.Fatal("no segments were merged")
	}
	for _, gone := range [][]uint64{nil, {2}, {2, 3}} { // segments removed before the interruption
		for cut := len(old); cut <= len(whole); cut += 397 {
			if cut+397 > len(whole) || gone != nil {
				cut = len(whole)
			}
			must(t, os.RemoveAll(path+".undo"))
			must(t, os.Mkdir(path+".undo", 0o700))
			for name, data := range before {
				must(t, os.WriteFile(name, data, 0o600))
			}
			must(t, os.WriteFile(segmentPath(path+".undo", 1), whole[:cut], 0o600))
			must(t, os.WriteFile(filepath.Join(path+".undo", foldName), []byte("1"), 0o600))
			for _, sequence := range gone {
				must(t, os.Remove(segmentPath(path+".undo", sequence)))
			}
			d := mustOpen(t, path, size)
			if _, err := os.Stat(filepath.Join(path+".undo", foldName)); err == nil {
				t.Fatal("the merge intent file was not removed")
			}
			for _, mark := range []uint64{4, 3, 2, 1} {
				if slices.Contains(gone, mark) {
					continue
				}
				if err := d.Rollback(mark); err != nil {
					t.Fatalf("truncated at %d of %d, without %v: rollback to %d: %v", cut, len(whole), gone, mark, err)
				}
				if !bytes.Equal(content(t, d), copies[mark]) {
					t.Fatalf("truncated at %d of %d, without %v: wrong content at marker %d", cut, len(whole), gone, mark)
				}
			}
			must(t, d.Close())
		}
	}
}

// A disk that has grown repeatedly rolls back to every marker and to its pre-resync content, with
// the new part reading as zeroes.
func TestGrownDiskRollsBack(t *testing.T) {
	for seed := range uint64(60) {
		random := rand.New(rand.NewPCG(seed, 9))
		path, size := filepath.Join(t.TempDir(), "d"), int64(512*(100+random.IntN(1000)))
		d := mustOpen(t, path, size)
		model := make([]byte, size)
		marks, newest := map[uint64][]byte{}, uint64(0)
		mark := func() {
			newest++
			must(t, d.SetRollbackMarker(newest))
			marks[newest] = bytes.Clone(model)
		}
		mark()
		for range 5 {
			changeRandomly(t, random, d, model)
		}
		must(t, d.PreservePreResyncContent())
		held := bytes.Clone(model)
		for range 40 {
			changeRandomly(t, random, d, model)
			switch random.IntN(8) {
			case 0:
				mark()
			case 1:
				must(t, d.MergeRollbackMarkers(1, newest))
				marks = map[uint64][]byte{1: marks[1], newest: marks[newest]}
			case 2, 3:
				must(t, d.Close())
				larger := size + 512*int64(1+random.IntN(40))
				must(t, GrowImage(durable.FileSystem{}, path, size, larger))
				must(t, GrowImage(durable.FileSystem{}, path, size, larger)) // repeated, as after a crash
				d, size = mustOpen(t, path, larger), larger
				model = append(model, make([]byte, larger-int64(len(model)))...)
			}
		}
		same := func(what string, want []byte) {
			want = append(bytes.Clone(want), make([]byte, size-int64(len(want)))...)
			if now := content(t, d); !bytes.Equal(now, want) {
				at := 0
				for now[at] == want[at] {
					at++
				}
				t.Fatalf("seed %d: %s differs from byte %d of %d on", seed, what, at, size)
			}
		}
		if seed%2 == 0 {
			must(t, d.CheckPreResyncContent())
			must(t, d.RestorePreResyncContent())
			same("what was held", held)
			newest = 1 // restoring the pre-resync content is not logged, so later markers cannot be used
		}
		for n := newest; n > 0; n-- {
			if want := marks[n]; want != nil {
				must(t, d.Rollback(n))
				same("a marker", want)
			}
		}
	}
}

// The pre-resync content can be restored after any mix of writes, markers, marker merges and
// reopens, and preserving it does not affect the markers.
func TestHoldRestoresContent(t *testing.T) {
	for seed := range uint64(20) {
		random := rand.New(rand.NewPCG(seed, 5))
		path, size := filepath.Join(t.TempDir(), "d"), int64(1<<20)+512
		d := mustOpen(t, path, size)
		model := make([]byte, size)
		must(t, d.SetRollbackMarker(1))
		for range 10 {
			changeRandomly(t, random, d, model)
		}
		marked := make([]byte, size)
		must(t, d.PreservePreResyncContent())
		held := bytes.Clone(model)
		for i := range 40 {
			changeRandomly(t, random, d, model)
			switch random.IntN(8) {
			case 0:
				must(t, d.SetRollbackMarker(uint64(10+i)))
			case 1:
				must(t, d.MergeRollbackMarkers(1, uint64(10+i)))
			case 2:
				must(t, d.PreserveBlocksBeforeWrite(0, random.Int64N(size)))
				must(t, d.SyncPreservedBlocks())
			case 3:
				must(t, d.Close())
				d = mustOpen(t, path, size)
			}
		}
		must(t, d.CheckPreResyncContent())
		must(t, d.RestorePreResyncContent())
		if !bytes.Equal(content(t, d), held) {
			t.Fatalf("seed %d: the disk differs from the held content", seed)
		}
		must(t, d.DropPreResyncContent())
		if d.HasPreResyncContent() || d.PreResyncLogBytes() != 0 || !errors.Is(d.RestorePreResyncContent(), ErrNoSuchMarker) {
			t.Fatalf("seed %d: content is still held after the release", seed)
		}
		must(t, d.Rollback(1))
		if !bytes.Equal(content(t, d), marked) {
			t.Fatalf("seed %d: wrong content after rollback to the marker", seed)
		}
	}
}
