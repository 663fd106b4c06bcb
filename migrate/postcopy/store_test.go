package postcopy

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/store/bubbletest"
)

// TestStore checks the life cycle of a memory file, and that uncommitted memory cannot be opened as
// committed.
func TestStore(t *testing.T) {
	dir := t.TempDir()
	memory := filepath.Join(dir, "a.ram")
	if err := os.WriteFile(memory, []byte("memory"), 0o600); err != nil {
		t.Fatal(err)
	}
	const guest, token = "a", "0123456789abcdef"
	s := SourceRAMFileStore{dir}
	for _, token := range []string{"00112233445566778899", token} {
		if err := s.Stage(guest, token, memory); err != nil {
			t.Fatal(err)
		}
	}
	if left, _ := filepath.Glob(filepath.Join(dir, "a.*-*")); len(left) != 1 {
		t.Errorf("want only the latest memory file, got %v", left)
	}
	want := func(what string, committedOnly, exists bool) {
		t.Helper()
		file, err := s.Open(guest, token, committedOnly)
		if err == nil {
			file.Close()
		}
		if exists != (err == nil) || err != nil && !errors.Is(err, ErrGone) {
			t.Errorf("%s: %v", what, err)
		}
	}
	want("laid down", false, true)
	want("not given", true, false)
	if err := errors.Join(s.Commit(guest, token), s.RemoveUncommitted(), s.PruneExpired(), os.Remove(memory)); err != nil {
		t.Fatal(err)
	}
	want("given", true, true)
	if !s.InUse() || !s.HasCommittedMemory(guest) || s.HasCommittedMemory("b") {
		t.Error("the store does not report the committed memory correctly")
	}
	if err := errors.Join(os.Chtimes(s.path(guest, token, stageCommitted), time.Time{}, time.Now().Add(time.Hour)), s.PruneExpired()); err != nil {
		t.Fatal(err)
	}
	want("with a wall-clock mtime", true, true)
	if info, err := os.Stat(s.path(guest, token, stageCommitted)); err != nil || info.ModTime().After(monotonicNow()) {
		t.Error("memory with a wall-clock mtime never expires:", err)
	}
	if err := os.Chtimes(s.path(guest, token, stageCommitted), time.Time{}, monotonicNow().Add(-retention)); err != nil {
		t.Fatal(err)
	}
	if err := s.PruneExpired(); err != nil || s.InUse() {
		t.Fatal("the store is still in use after pruning:", err)
	}
	want("forgotten", false, false)
	for _, bad := range []string{"", "../../etc", "0123456789abcdeg"} {
		if _, err := s.Open(guest, bad, false); !errors.Is(err, ErrGone) {
			t.Errorf("%q: %v", bad, err)
		}
	}
	if err := os.WriteFile(s.path(guest, token, stageStaged), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := s.RemoveUncommitted(); err != nil {
		t.Fatal(err)
	}
	want("left by an earlier agent", false, false)
	if err := s.Remove(guest, token); err != nil {
		t.Error(err)
	}
}

// TestOpenDuringCommit checks that Open finds memory that is committed between its two lookups.
func TestOpenDuringCommit(t *testing.T) {
	const guest, token = "a", "0123456789abcdef"
	s := SourceRAMFileStore{t.TempDir()}
	if err := os.WriteFile(s.path(guest, token, stageStaged), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	file, err := s.openWith(func(path string) (*os.File, error) {
		file, err := os.Open(path)
		_ = s.Commit(guest, token) // only the first call succeeds
		return file, err
	}, guest, token, false)
	if err != nil {
		t.Fatal(err)
	}
	file.Close()
}

// TestWallClockStepKeepsMemory steps the wall clock forward. Sleeping in a synctest bubble does that, because
// the kernel's monotonic clock stays where it is.
func TestWallClockStepKeepsMemory(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		const guest, token = "a", "0123456789abcdef"
		s := SourceRAMFileStore{t.TempDir()}
		memory := filepath.Join(s.Dir, "a.ram")
		if err := errors.Join(os.WriteFile(memory, nil, 0o600), s.Stage(guest, token, memory), s.Commit(guest, token)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Hour)
		if !s.InUse() {
			t.Error("the host may shut down while the destination needs the memory")
		}
		if err := s.PruneExpired(); err != nil || !s.HasCommittedMemory(guest) {
			t.Errorf("the memory was removed: %v", err)
		}
	})
}
