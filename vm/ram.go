package vm

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// createRAMFile creates the guest's memory as a sparse file. A leftover file is unlinked rather
// than truncated, because a QEMU that hangs in the kernel may still have it mapped.
func createRAMFile(path string, size specs.Size) (err error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return fmt.Errorf("create the guest's memory file: %w", err)
	}
	if err := removeFile(path); err != nil {
		return fmt.Errorf("create the guest's memory file: %w", err)
	}
	// QEMU dies with SIGBUS when the guest touches a page that the file system has no space for, so
	// refuse to start instead.
	if free, err := freeSpace(filepath.Dir(path)); err != nil {
		return fmt.Errorf("create the guest's memory file: %w", err)
	} else if free < size {
		return fmt.Errorf("create the guest's memory file %s: %w: it needs %v, the file system has %v free", path, ErrNoSpace, size, free/specs.MiB*specs.MiB)
	}
	file, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600)
	if err != nil {
		return fmt.Errorf("create the guest's memory file: %w", err)
	}
	defer func() {
		if err = errors.Join(err, file.Close()); err != nil {
			err = errors.Join(fmt.Errorf("create the guest's memory file: %w", err), removeFile(path))
		}
	}()
	return file.Truncate(int64(size))
}

// checkRAMFile verifies that the memory file of a guest to be resumed exists and has the right
// size.
func checkRAMFile(path string, size specs.Size) error {
	info, err := os.Stat(path)
	if err != nil {
		return fmt.Errorf("memory of the guest to be resumed: %w", err)
	}
	if !info.Mode().IsRegular() || info.Size() != int64(size) {
		return fmt.Errorf("memory of the guest to be resumed: %s has %v, the guest has %v", path, specs.Size(info.Size()), size)
	}
	return nil
}

func freeSpace(dir string) (specs.Size, error) {
	var stat unix.Statfs_t
	if err := unix.Statfs(dir, &stat); err != nil {
		return 0, fmt.Errorf("free space of %s: %w", dir, err)
	}
	return specs.Size(stat.Bavail) * specs.Size(stat.Bsize), nil
}

// removeFile is like os.Remove but ignores a missing file.
func removeFile(path string) error {
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}
