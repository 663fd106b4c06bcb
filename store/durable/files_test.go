package durable

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// TestWriteFile lets each step fail in turn, and then none.
func TestWriteFile(t *testing.T) {
	steps := []FileOperation{Create, Write, Sync, Rename, SyncDir}
	for _, failing := range append(steps, "none") {
		path := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(path, []byte("old"), 0o600); err != nil {
			t.Fatal(err)
		}

		var seen []FileOperation
		files := FileSystem{BeforeChange: func(c FileChange) error {
			seen = append(seen, c.Kind)
			if c.Kind == failing {
				return errors.New("the disk is full")
			}
			return nil
		}}
		err := files.WriteFile(path, []byte("new"))
		if (err == nil) != (failing == "none") || (err == nil && !slices.Equal(seen, steps)) {
			t.Errorf("%s fails: %v, after %v", failing, err, seen)
		}

		want := "old"
		if failing == SyncDir || failing == "none" {
			want = "new"
		}
		content, _ := os.ReadFile(path)
		entries, _ := os.ReadDir(filepath.Dir(path))
		if string(content) != want || len(entries) != 1 {
			t.Errorf("%s fails: the file holds %q, and the directory %v", failing, content, entries)
		}
	}
}
