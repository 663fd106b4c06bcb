package repository

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"
)

// openWithFastClock opens the repository as a host that takes every lock for stale.
func openWithFastClock(t *testing.T, backend Backend) *Repository {
	r := got(Open(t.Context(), backend, Options{}))(t)
	r.now = func() time.Time { return time.Now().Add(2 * lockTimeout) }
	return r
}

// TestAbortWithSkewedClock checks that a writer that fails takes no data from the snapshot of a host that
// thought it dead.
func TestAbortWithSkewedClock(t *testing.T) {
	t.Parallel()
	for _, lockRemoved := range []bool{false, true} {
		r, backend := newRepository(t, Options{})
		other, disk := openWithFastClock(t, backend), noise(1, 1<<20)
		w := got(r.BeginSnapshot(t.Context(), nil))(t)
		if lockRemoved {
			got(other.Prune(t.Context()))(t)
		}
		must(t, w.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), nil))
		must(t, w.packer.flush())
		stored := storeSnapshot(t, other, nil, disk, nil)
		must(t, w.Abort())
		checkEqual(t, fmt.Sprint("the disk, lock removed ", lockRemoved), readDisk(t, got(Open(t.Context(), backend, Options{}))(t), stored), disk)
	}
}

// TestTwoPrunesWithSkewedClock runs a second prune when the first has copied blocks to a new pack. The two
// must not each delete the copy that the other keeps.
func TestTwoPrunesWithSkewedClock(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	disk := noise(1, 1<<18)
	gone := storeSnapshot(t, r, nil, bytes.Join([][]byte{disk, noise(2, 1<<18)}, nil), nil)
	kept := storeSnapshot(t, r, nil, disk, nil)
	must(t, r.Remove(t.Context(), gone.ID))
	hooks, noticesSinceIndex := &hookedBackend{Backend: backend}, -1
	hooks.put = func(name string) {
		if strings.HasPrefix(name, indexDir) && noticesSinceIndex < 0 {
			noticesSinceIndex = 0
		} else if strings.HasPrefix(name, workDir) && noticesSinceIndex >= 0 {
			if noticesSinceIndex++; noticesSinceIndex == 2 { // the lock is refreshed, and the old pack is about to be condemned
				got(openWithFastClock(t, backend).Prune(t.Context()))(t)
			}
		}
	}
	if _, err := got(Open(t.Context(), hooks, Options{}))(t).Prune(t.Context()); !errors.Is(err, ErrLockExpired) {
		t.Errorf("the first prune returned %v, want ErrLockExpired", err)
	}
	checkEqual(t, "the disk", readDisk(t, got(Open(t.Context(), backend, Options{}))(t), kept), disk)
}
