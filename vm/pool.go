package vm

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"

	"vmctl/vm/disk"
)

// pendingFilesName is a file in the directory of a guest that is being created. It lists the disks
// that are created outside that directory, so that they are deleted if the creation is interrupted.
const pendingFilesName = "pending-files"

func recordPendingFiles(l Layout) error {
	var paths []string
	for _, file := range l.Relocated {
		paths = append(paths, file.Path)
	}
	if len(paths) == 0 {
		return nil
	}
	list := filepath.Join(l.State, pendingFilesName)
	if err := os.WriteFile(list, []byte(strings.Join(paths, "\x00")), 0o600); err != nil {
		return err
	}
	return errors.Join(disk.Sync(list), disk.SyncDirectory(l.State), disk.SyncDirectory(filepath.Dir(l.State)))
}

// RemoveUnregisteredGuest deletes the files of a guest whose creation has failed, including its disks in
// pools. dir is its state directory, staging or final.
func RemoveUnregisteredGuest(dir string) error {
	return removeUnregisteredGuest(context.Background(), dir, func(_ context.Context, path string) error { return disk.Remove(path) })
}

func removeUnregisteredGuest(ctx context.Context, dir string, removeDisk func(context.Context, string) error) error {
	list, _ := os.ReadFile(filepath.Join(dir, pendingFilesName)) // missing if all disks are in dir
	for path := range strings.SplitSeq(string(list), "\x00") {
		if path == "" {
			continue
		}
		if _, err := disk.WithinDeadline(ctx, path, func() (struct{}, error) { return struct{}{}, removeDisk(ctx, path) }); err != nil {
			return err // keep the list for another attempt
		}
	}
	return os.RemoveAll(dir)
}

// ForgetPendingFiles marks a new guest's disks as owned by the registered guest.
func ForgetPendingFiles(l Layout) error { return removeFile(filepath.Join(l.State, pendingFilesName)) }
