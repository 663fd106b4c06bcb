package undo

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"vmctl/store/durable"
)

// An operation that fails on a full disk leaves nothing behind: neither a temporary file nor a
// pre-resync undo log whose creation was reported as failed.
func TestNothingIsLeftOnAFullDisk(t *testing.T) {
	for name, operation := range map[string]func(*Disk) error{
		"hold":     (*Disk).PreservePreResyncContent,
		"mark":     func(d *Disk) error { return d.SetRollbackMarker(2) },
		"rollback": func(d *Disk) error { return d.Rollback(1) },
	} {
		t.Run(name, func(t *testing.T) {
			failed := 0
			for fail := 1; failed == fail-1; fail++ { // fail each file change in turn, until none is left
				path := filepath.Join(t.TempDir(), fmt.Sprint(fail))
				changes := 0
				full := durable.FileSystem{}
				d, err := OpenWithFileSystem(durable.FileSystem{BeforeChange: func(c durable.FileChange) error {
					if full.BeforeChange == nil {
						return nil
					}
					return full.BeforeChange(c)
				}}, path, 1<<20)
				must(t, err)
				must(t, d.SetRollbackMarker(1))
				must(t, d.Sync())
				before := undoFileNames(t, d)
				full.BeforeChange = func(c durable.FileChange) error {
					if !strings.HasPrefix(c.Path, path) || c.Kind == durable.Remove {
						return nil // removal needs no space
					}
					if changes++; changes == fail {
						failed++
						return syscall.ENOSPC
					}
					return nil
				}
				if err := operation(d); (err != nil) != (failed == fail) {
					t.Fatalf("failure injected at file operation %d of %d: got %v", fail, changes, err)
				}
				if got := undoFileNames(t, d); failed == fail && got != before {
					t.Errorf("file operation %d failed and left %s, want %s", fail, got, before)
				}
				must(t, d.Close())
			}
			if failed == 0 {
				t.Error("no failure was injected")
			}
		})
	}
}

func undoFileNames(t *testing.T, d *Disk) string {
	t.Helper()
	entries, err := os.ReadDir(d.undoPath())
	must(t, err)
	var list []string
	for _, e := range entries {
		if e.Name() != intentName { // remains until the rollback is done
			list = append(list, e.Name())
		}
	}
	return strings.Join(list, " ")
}
