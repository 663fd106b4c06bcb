package e2e

import (
	"errors"
	"io/fs"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/packaging/lab"
)

// listLabFiles lists the files and directories of the lab's hosts, except the QEMU traces.
func listLabFiles(t *testing.T, l *lab.Lab) (list []string) {
	t.Helper()
	traceDir := func(h *lab.Host) string { return filepath.Dir(filepath.Dir(h.DefaultQEMUPath())) }
	for _, root := range []string{l.Dir, l.A.GuestRAMDir(), l.B.GuestRAMDir()} {
		err := filepath.WalkDir(root, func(path string, _ fs.DirEntry, err error) error {
			if errors.Is(err, fs.ErrNotExist) {
				return nil
			}
			if !slices.Contains([]string{traceDir(l.A), traceDir(l.B)}, filepath.Dir(path)) {
				list = append(list, path)
			}
			return err
		})
		check(t, err)
	}
	return list
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
