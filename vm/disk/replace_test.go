package disk

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
)

// TestReplaceCanBeRepeated checks that DurableReplace is idempotent, because an interrupted restore
// repeats its renames.
func TestReplaceCanBeRepeated(t *testing.T) {
	dir := t.TempDir()
	staged, path, link := filepath.Join(dir, "staged"), filepath.Join(dir, "disk"), filepath.Join(dir, "link")
	if err := os.Symlink("disk", link); err != nil {
		t.Fatal(err)
	}
	if err := DurableReplace(staged, FollowSymlinks(link)); err == nil {
		t.Error("a disk counts as replaced although both files are missing")
	}
	if err := os.WriteFile(staged, []byte("new"), 0o600); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if err := DurableReplace(staged, FollowSymlinks(link)); err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{path, link} {
			if data, err := os.ReadFile(name); string(data) != "new" {
				t.Fatalf("%s has %q, %v", name, data, err)
			}
		}
	}
}

// TestRenameRefusesATakenName checks that DurableRenameNoReplace and its fallback replace neither a
// file, nor a dangling link, nor an empty directory.
func TestRenameRefusesATakenName(t *testing.T) {
	for name, rename := range map[string]func(from, to string) error{"Rename": DurableRenameNoReplace, "fallback": renameIfAbsent} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			if err := errors.Join(os.WriteFile("new", []byte("new"), 0o600), os.WriteFile("file", []byte("old"), 0o600),
				os.Symlink("missing", "link"), os.Mkdir("dir", 0o700), os.Mkdir("empty", 0o700)); err != nil {
				t.Fatal(err)
			}
			for to, from := range map[string]string{"file": "new", "link": "new", "empty": "dir"} {
				if err := rename(from, to); !errors.Is(err, os.ErrExist) {
					t.Errorf("rename %s to %s: %v, want %v", from, to, err, os.ErrExist)
				}
			}
			if err := rename("missing", "free"); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("rename a missing file: %v", err)
			}
			if err := errors.Join(rename("new", "dir/moved"), rename("dir", "free")); err != nil || !IsMissing("new") {
				t.Errorf("rename to a free name: %v", err)
			}
			for path, want := range map[string]string{"file": "old", "free/moved": "new"} {
				if data, err := os.ReadFile(path); string(data) != want {
					t.Errorf("%s has %q, %v; want %q", path, data, err, want)
				}
			}
		})
	}
}

// TestConcurrentRenames checks that only one of several renames to the same name succeeds.
func TestConcurrentRenames(t *testing.T) {
	dir := t.TempDir()
	for round := range 100 {
		to := filepath.Join(dir, fmt.Sprint(round))
		start := make(chan struct{})
		var renames sync.WaitGroup
		var succeeded atomic.Int32
		for i := range 4 {
			from := fmt.Sprint(to, "-", i)
			if err := os.WriteFile(from, nil, 0o600); err != nil {
				t.Error(err)
			}
			renames.Go(func() {
				<-start
				if err := DurableRenameNoReplace(from, to); err == nil {
					succeeded.Add(1)
				} else if !errors.Is(err, os.ErrExist) {
					t.Error(err)
				}
			})
		}
		close(start)
		renames.Wait()
		if n := succeeded.Load(); n != 1 {
			t.Fatalf("%d renames to %s succeeded, want 1", n, to)
		}
	}
}
