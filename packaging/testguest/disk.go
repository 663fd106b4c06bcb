package testguest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"vmctl/packaging/testguest/work"
)

// diskSize is the size of the disk image in bytes.
const diskSize = 64 << 20

// blockSize is the block size of the disk's file system.
const blockSize = 4096

// createDisk creates the test guest's disk image: an ext4 file system with a preallocated, zeroed
// log file, so that the workload need not write that file at boot. mkfs.ext4 would turn a file of
// zeroes into a sparse file. createDisk therefore fills the file with a pattern, and zeroes those
// blocks in the image afterwards.
func createDisk(ctx context.Context, dir, disk string) error {
	pattern := bytes.Repeat([]byte("a block of log! "), blockSize/16)
	if err := errors.Join(os.Mkdir(dir, 0o755), os.WriteFile(filepath.Join(dir, WorkloadLogFileName), bytes.Repeat(pattern, work.DiskLogBytes/blockSize), 0o644),
		os.WriteFile(disk, nil, 0o644), os.Truncate(disk, diskSize)); err != nil {
		return err
	}
	if err := run(ctx, "", nil, "mkfs.ext4", "-q", "-F", "-b", fmt.Sprint(blockSize), "-E", "lazy_itable_init=0,lazy_journal_init=0", "-d", dir, disk); err != nil {
		return err
	}
	return punchMatchingBlocks(disk, pattern, work.DiskLogBytes/blockSize)
}

// punchMatchingBlocks punches a hole for every block of a file that equals pattern. It fails unless
// exactly want blocks match.
func punchMatchingBlocks(path string, pattern []byte, want int) (err error) {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	content, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	found := 0
	for at := 0; at < len(content); at += blockSize {
		if !bytes.Equal(content[at:at+blockSize], pattern) {
			continue
		}
		found++
		if err := unix.Fallocate(int(file.Fd()), unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, int64(at), blockSize); err != nil {
			return fmt.Errorf("empty the log on %s: %w", path, err)
		}
	}
	if found != want {
		return fmt.Errorf("the log on %s has %d blocks, not %d", path, found, want)
	}
	return nil
}
