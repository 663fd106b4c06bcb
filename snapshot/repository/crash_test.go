//go:build long || !race

package repository

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"testing"

	"vmctl/store/durable/durabletest"
	"vmctl/store/sparse"
)

// crashModel tracks the content hashes of the snapshots that must exist because Commit returned,
// and of those that may exist.
type crashModel struct {
	committed map[string][32]byte // by name
	possible  map[string][32]byte
}

// runWorkload creates, removes and prunes snapshots until an operation fails because of the
// simulated crash.
func (s *crashModel) runWorkload(t *testing.T, r *Repository) error {
	disk := noise(1, 3*blockSize)
	disk = append(disk, make([]byte, 5*blockSize)...)
	var last *Snapshot
	store := func(name string, at int, change string) error {
		copy(disk[at:], change)
		w, err := r.BeginSnapshot(t.Context(), last)
		if err != nil {
			return err
		}
		defer w.Abort()
		changed := sparse.Ranges{sparse.Between(int64(at), int64(at+len(change)))}
		if err := w.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), changed); err != nil {
			return err
		}
		s.possible[name] = sha256.Sum256(disk)
		snapshot, err := w.Commit(t.Context(), SnapshotDescription{Name: name})
		if err != nil {
			return err
		}
		s.committed[name] = s.possible[name]
		last = &snapshot
		return nil
	}
	remove := func(name string) error {
		all, err := r.Snapshots(t.Context())
		if err != nil {
			return err
		}
		for _, one := range all {
			if one.Name == name {
				delete(s.committed, name)
				return r.Remove(t.Context(), one.ID)
			}
		}
		return fmt.Errorf("%s: %w", name, ErrNotFound)
	}
	prune := func() error {
		_, err := r.Prune(t.Context())
		return err
	}
	for _, step := range []func() error{
		func() error { return store("first", 10, "one") },
		func() error { return store("second", 6*blockSize, "two") },
		func() error { return remove("first") },
		prune,
		func() error { return store("third", 2*blockSize+7, "three") },
		func() error { return remove("second") },
		prune,
	} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// verify checks that all committed snapshots exist and are intact, and that there are no unexpected
// ones.
func (s *crashModel) verify(t *testing.T, r *Repository) error {
	all, err := r.Snapshots(t.Context())
	if err != nil {
		return err
	}
	missing := maps.Clone(s.committed)
	for _, one := range all {
		stream, err := r.OpenStream(t.Context(), one.ID, "disk")
		if err != nil {
			return err
		}
		content, err := readStream(stream, nil)
		if err != nil {
			return fmt.Errorf("%s: %w", one.Name, err)
		}
		if s.possible[one.Name] != sha256.Sum256(content) {
			return fmt.Errorf("%s has another content", one.Name)
		}
		delete(missing, one.Name)
	}
	if len(missing) > 0 {
		return fmt.Errorf("missing are %v", missing)
	}
	return nil
}

// TestCrashAtEveryChange simulates a crash at every file operation, each with several outcomes of a
// power failure. All committed snapshots must survive, and the repository must remain usable.
func TestCrashAtEveryChange(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	made, _ := newRepository(t, Options{Exclusive: true})
	start := made.backend.(*DirectoryBackend).Path
	for at := 1; ; at++ {
		root := filepath.Join(dir, fmt.Sprint(at))
		copyTree(t, start, root)
		disk := durabletest.New(t, root, at, at%3 == 0)
		r := got(Open(t.Context(), &DirectoryBackend{Path: root, Files: disk.FileSystem()}, Options{Exclusive: true}))(t)
		s := &crashModel{map[string][32]byte{}, map[string][32]byte{}}
		failed := s.runWorkload(t, r)
		trace := disk.ChangeDescriptions()
		if failed == nil && len(trace) < at {
			if at == 1 {
				t.Fatal("the workload has changed no file")
			}
			break
		}
		if failed != nil && !errors.Is(failed, durabletest.ErrCrashed) {
			t.Fatalf("change %d: %v", at, failed)
		}
		for seed := range uint64(3) {
			left := fmt.Sprint(root, "-", seed)
			disk.WriteCrashState(t, seed, left)
			if err := s.checkRecovery(t, left); err != nil {
				t.Fatalf("after change %d (%s), power cut %d: %v", at, trace[at-1], seed, err)
			}
		}
	}
}

// checkRecovery opens the crashed repository as another process, verifies it, and then writes,
// prunes and checks it.
func (s *crashModel) checkRecovery(t *testing.T, root string) error {
	r, err := Open(t.Context(), &DirectoryBackend{Path: root}, Options{Exclusive: true})
	if err != nil {
		return err
	}
	r.process = "the next"
	if err := s.verify(t, r); err != nil {
		return err
	}
	next := &crashModel{maps.Clone(s.committed), maps.Clone(s.possible)}
	delete(next.possible, "first")
	w, err := r.BeginSnapshot(t.Context(), nil)
	if err != nil {
		return err
	}
	disk := noise(1, 4*blockSize) // shares blocks with what the crashed writer may have left
	if err := w.AddStream(t.Context(), "disk", int64(len(disk)), BytesSource(disk), nil); err != nil {
		return err
	}
	if _, err := w.Commit(t.Context(), SnapshotDescription{Name: "next"}); err != nil {
		return err
	}
	next.committed["next"] = sha256.Sum256(disk)
	next.possible = maps.Clone(s.possible)
	next.possible["next"] = next.committed["next"]
	if _, err := r.Prune(t.Context()); err != nil {
		return err
	}
	if err := next.verify(t, r); err != nil {
		return fmt.Errorf("after a prune: %w", err)
	}
	found, err := r.Check(t.Context(), true)
	if err != nil || found.Damaged > 0 || len(found.Broken) > 0 {
		return fmt.Errorf("a check finds %+v, %w", found, err)
	}
	return nil
}
