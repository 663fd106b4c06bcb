package testguest

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"

	"vmctl/packaging/testguest/work"
)

// WorkloadLogFileName is the name of the workload's record log on the guest's first disk.
const WorkloadLogFileName = "log"

// VerifyDisk checks a copy of a raw image of the guest's first disk. After journal replay the file
// system must be clean, and the records in the workload's log must form an unbroken hash chain. It
// returns a human-readable summary.
func VerifyDisk(ctx context.Context, imagePath string) (summary string, err error) {
	dir, err := os.MkdirTemp("", "verify-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(dir)
	disk, log := filepath.Join(dir, "disk"), filepath.Join(dir, "log")
	if err := run(ctx, "", nil, "cp", "--sparse=always", imagePath, disk); err != nil {
		return "", err
	}
	if err := CheckFileSystem(ctx, disk); err != nil {
		return "", fmt.Errorf("%s: %w", imagePath, err)
	}
	if err := run(ctx, "", nil, "debugfs", "-R", "dump /"+WorkloadLogFileName+" "+log, disk); err != nil {
		return "", err
	}
	found, err := VerifyWorkloadLog(ctx, log)
	if err != nil {
		return "", fmt.Errorf("%s: %w", imagePath, err)
	}
	return "file system clean, " + found, nil
}

// CheckFileSystem replays the journal of an ext4 image, in place, and fails unless the file system is
// then clean.
func CheckFileSystem(ctx context.Context, disk string) error {
	// Exit status 1 means that e2fsck changed the file system, here by replaying the journal.
	if out, err := exec.CommandContext(ctx, "e2fsck", "-y", "-E", "journal_only", disk).CombinedOutput(); err != nil {
		if exit, ok := err.(*exec.ExitError); !ok || exit.ExitCode() != 1 {
			return fmt.Errorf("replay the journal: %w: %s", err, out)
		}
	}
	if out, err := exec.CommandContext(ctx, "e2fsck", "-fn", disk).CombinedOutput(); err != nil {
		return fmt.Errorf("the file system is not clean: %w: %s", err, out)
	}
	return nil
}

// VerifyWorkloadLog checks that the records in a workload log form an unbroken chain, and returns a
// human-readable summary. The log is a file or the raw image of an additional disk.
func VerifyWorkloadLog(_ context.Context, logPath string) (summary string, err error) {
	file, err := os.Open(logPath)
	if err != nil {
		return "", fmt.Errorf("there is no log of the workload: %w", err)
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, work.DiskLogBytes)) // the disk may be large
	if err != nil {
		return "", fmt.Errorf("read the log of the workload: %w", err)
	}
	history, err := work.ValidateDiskLog(content)
	if err != nil {
		return "", fmt.Errorf("%s: %w", logPath, err)
	}
	if history.Records == 0 {
		return "", fmt.Errorf("%s: the log is empty", logPath)
	}
	return fmt.Sprintf("%d records unbroken up to record %d (counter %d, boot %d)",
		history.Records, history.Last.Sequence, history.Last.WorkloadSteps, history.Last.BootNumber), nil
}
