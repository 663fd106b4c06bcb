package repository

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"vmctl/store/sparse"
)

// TestDeadWriterIsDetected checks that the next prune removes the packs of a killed process on this
// host, without waiting for its lock to expire.
func TestDeadWriterIsDetected(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	w := got(r.BeginSnapshot(t.Context(), nil))(t)
	must(t, w.AddStream(t.Context(), "disk", 1<<20, BytesSource(noise(1, 1<<20)), nil))
	must(t, w.packer.flush())
	if done := got(r.Prune(t.Context()))(t); done.Packs != 0 {
		t.Errorf("the prune removed packs while a writer was active: %+v", done)
	}
	child := exec.Command("true")
	must(t, child.Run())
	for _, test := range []struct {
		name  string
		owner ProcessID
		packs int
	}{
		{"on another host", ProcessID{Numbers: "elsewhere", PID: child.Process.Pid, Start: "1"}, 0},
		{"alive", currentProcess(), 0},
		{"its number is another's", ProcessID{Numbers: currentProcess().Numbers, PID: os.Getpid(), Start: "1"}, 1},
	} {
		n := w.lock
		n.ProcessID = test.owner
		must(t, r.writeNotice(t.Context(), n))
		if done := got(r.Prune(t.Context()))(t); done.Packs != test.packs {
			t.Errorf("%s: %+v", test.name, done)
		}
	}
	if left := files(t, backend, packsDir); len(left) > 0 {
		t.Errorf("leftover packs: %v", left)
	}
	if !(ProcessID{Numbers: currentProcess().Numbers, PID: child.Process.Pid, Start: "1"}).HasExited() || (ProcessID{}).HasExited() {
		t.Error("HasExited must be true for an exited process and false for an unknown one")
	}
}

// hookedBackend calls a hook before each List and Put.
type hookedBackend struct {
	Backend
	list func(prefix string)
	put  func(name string)
}

func (h *hookedBackend) Put(ctx context.Context, name string, data []byte) error {
	if h.put != nil {
		h.put(name)
	}
	return h.Backend.Put(ctx, name, data)
}

func (h *hookedBackend) List(ctx context.Context, prefix string, each func(string, int64) error) error {
	if h.list != nil {
		h.list(prefix)
	}
	return h.Backend.List(ctx, prefix, each)
}

// TestRemovedParent checks that a snapshot is complete even if its parent has been removed and
// pruned.
func TestRemovedParent(t *testing.T) {
	t.Parallel()
	r, _ := newRepository(t, Options{})
	disk := noise(1, 1<<20)
	gone := storeSnapshot(t, r, nil, disk, nil)
	must(t, r.Remove(t.Context(), gone.ID))
	got(r.Prune(t.Context()))(t)
	checkEqual(t, "the disk", readDisk(t, r, storeSnapshot(t, r, &gone, disk, sparse.Ranges{})), disk)
}

// TestPruneWithSkewedClock checks that Commit fails if a prune with a skewed clock expires the
// writer's lock during the commit. The snapshot would otherwise lack the pruned packs.
func TestPruneWithSkewedClock(t *testing.T) {
	t.Parallel()
	hooks := &hookedBackend{}
	r, backend := newRepository(t, Options{})
	hooks.Backend, r.backend = backend, hooks
	pruner := got(Open(t.Context(), backend, Options{}))(t)
	pruner.now = func() time.Time { return time.Now().Add(2 * lockTimeout) }
	w := got(r.BeginSnapshot(t.Context(), nil))(t)
	must(t, w.AddStream(t.Context(), "disk", 1<<20, BytesSource(noise(1, 1<<20)), nil))
	hooks.put = func(name string) {
		if strings.HasPrefix(name, snapshotsDir) {
			if done := got(pruner.Prune(t.Context()))(t); done.Packs == 0 {
				t.Errorf("the prune did not follow the intended scenario: %+v", done)
			}
		}
	}
	if _, err := w.Commit(t.Context(), SnapshotDescription{}); !errors.Is(err, ErrLockExpired) {
		t.Errorf("Commit returned %v, want ErrLockExpired", err)
	}
	must(t, w.Abort())
	if all := got(pruner.Snapshots(t.Context()))(t); len(all) > 0 {
		t.Errorf("unexpected snapshots: %+v", all)
	}
}

// TestPruneWithFastClock checks that a prune whose clock is hours ahead retains an unreferenced
// pack if a writer on another host starts to reuse its blocks.
func TestPruneWithFastClock(t *testing.T) {
	t.Parallel()
	r, backend := newRepository(t, Options{})
	disk := noise(1, 4<<20)
	gone := storeSnapshot(t, r, nil, disk, nil)
	must(t, r.Remove(t.Context(), gone.ID))

	hooks := &hookedBackend{Backend: backend}
	pruner := got(Open(t.Context(), hooks, Options{}))(t)
	pruner.now = func() time.Time { return time.Now().Add(2 * lockTimeout) }
	var w *SnapshotWriter
	snapshots := 0
	hooks.list = func(prefix string) {
		if prefix != snapshotsDir {
			return
		}
		if snapshots++; snapshots == 2 { // after the prune's initial listing, before it marks packs for deletion
			w = got(r.BeginSnapshot(t.Context(), nil))(t)
			must(t, w.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), nil))
		}
	}
	got(pruner.Prune(t.Context()))(t)
	stored := got(w.Commit(t.Context(), SnapshotDescription{}))(t)
	checkEqual(t, "the disk", readDisk(t, got(Open(t.Context(), backend, Options{}))(t), stored), disk)
}

// TestWriterAfterPowerFailure checks that a writer with the same Options.LockOwnerID name reuses its
// packs immediately after a reboot, and is not blocked by its own earlier prune lock.
func TestWriterAfterPowerFailure(t *testing.T) {
	t.Parallel()
	_, backend := newRepository(t, Options{})
	disk := noise(1, 4<<20)
	was := got(Open(t.Context(), backend, Options{LockOwnerID: "a"}))(t)
	cut := got(was.BeginSnapshot(t.Context(), nil))(t)
	must(t, cut.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), nil))
	must(t, cut.packer.flush())
	another := ProcessID{Numbers: "an earlier boot", PID: 1, Start: "1"}
	for _, kind := range []noticeKind{noticeWriteLock, noticePruneLock} {
		n := notice{Kind: kind, Process: "before", Writer: "a", ProcessID: another, Time: time.Now(), id: newID()}
		if kind == noticeWriteLock {
			n.id = cut.lock.id
		}
		must(t, was.writeNotice(t.Context(), n))
	}
	for _, test := range []struct {
		writer string
		added  bool
	}{{"b", true}, {"", true}, {"a", false}} {
		r := got(Open(t.Context(), backend, Options{LockOwnerID: test.writer}))(t)
		w := got(r.BeginSnapshot(t.Context(), nil))(t)
		must(t, w.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), nil))
		must(t, w.packer.flush())
		if added := w.BytesAdded() > 1<<20; added != test.added {
			t.Errorf("writer %q added %d bytes", test.writer, w.BytesAdded())
		}
		must(t, w.Abort())
		if _, err := r.Prune(t.Context()); errors.Is(err, ErrPruneRunning) != test.added {
			t.Errorf("by %q: %v", test.writer, err)
		}
	}
}

// TestLockFromTheFuture checks that a lock is stale if it was left by a host whose clock was years
// ahead.
func TestLockFromTheFuture(t *testing.T) {
	t.Parallel()
	r, _ := newRepository(t, Options{})
	for _, test := range []struct {
		ahead time.Duration
		busy  bool
	}{{12 * time.Hour, true}, {10 * 365 * 24 * time.Hour, false}} {
		n := notice{Kind: noticePruneLock, Process: "another", Time: time.Now().Add(test.ahead), id: newID()}
		must(t, r.writeNotice(t.Context(), n))
		if _, err := r.Prune(t.Context()); errors.Is(err, ErrPruneRunning) != test.busy {
			t.Errorf("%v ahead: %v", test.ahead, err)
		}
		must(t, r.removeNotice(t.Context(), n.id))
	}
}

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
