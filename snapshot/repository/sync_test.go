//go:build long || !race

package repository

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"sync/atomic"
	"testing"

	"vmctl/store/sparse"
)

// countingTarget is a DeltaRestoreTarget that counts the bytes written to its file.
type countingTarget struct {
	fileSource
	written *atomic.Int64
}

func (r countingTarget) WriteAt(p []byte, off int64) (int, error) {
	r.written.Add(int64(len(p)))
	return r.File.WriteAt(p, off)
}

func (r countingTarget) HasData(from, end int64) (bool, error) {
	run, err := r.NextDataRange(from)
	if errors.Is(err, io.EOF) {
		return false, nil
	}
	return run.Start < end, err
}

func (r countingTarget) PunchHole(off, length int64) error {
	return zeroFillTarget{r.File}.PunchHole(off, length)
}

// TestSyncTo checks that WriteDifferencesTo restores a modified file and writes only the blocks
// that differ.
func TestSyncTo(t *testing.T) {
	r, _ := newRepository(t, Options{})
	random := rand.New(rand.NewPCG(8, 9))
	disk := append(noise(1, 9<<20), make([]byte, 9<<20+12345)...)
	s := storeSnapshot(t, r, nil, disk, nil)
	stream := got(r.OpenStream(t.Context(), s.ID, "disk"))(t)
	for round := range 6 {
		file := got(os.CreateTemp(t.TempDir(), ""))(t)
		defer file.Close()
		has, changed := bytes.Clone(disk), sparse.Ranges{}
		for range 1 + random.IntN(5) {
			at := int64(random.IntN(len(disk) - 80))
			copy(has[at:], noise(random.Uint64(), 80))
			changed = changed.Union(sparse.Ranges{sparse.Between(at, at+80)})
		}
		must(t, file.Truncate(int64(len(has))))
		for at := 0; at < len(has); at += 4096 { // leave holes
			if part := has[at:min(at+4096, len(has))]; !bytes.Equal(part, zeroes[:len(part)]) {
				got(file.WriteAt(part, int64(at)))(t)
			}
		}
		if round%2 == 0 {
			changed = nil
		}
		to := countingTarget{fileSource{file}, &atomic.Int64{}}
		must(t, stream.WriteDifferencesTo(to, changed))
		checkEqual(t, "the file", got(os.ReadFile(file.Name()))(t), disk)
		if n := to.written.Load(); n > 10*blockSize {
			t.Errorf("%d bytes were written", n)
		}
	}
	empty := got(os.CreateTemp(t.TempDir(), ""))(t)
	defer empty.Close()
	must(t, empty.Truncate(int64(len(disk))))
	must(t, stream.WriteDifferencesTo(countingTarget{fileSource{empty}, &atomic.Int64{}}, nil))
	checkEqual(t, "a new file", got(os.ReadFile(empty.Name()))(t), disk)
}
