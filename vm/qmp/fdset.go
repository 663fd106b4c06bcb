package qmp

import (
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// stateOpaque tags this package's fdsets in QEMU, so that RemoveStaleFDSets can find them.
const stateOpaque = "vmctl-state"

// fdsetPath returns the path under which QEMU opens a file from an fdset.
func fdsetPath(id int64) string { return fmt.Sprintf("/dev/fdset/%d", id) }

// addFD passes f to QEMU in a new fdset and returns the set's ID.
func addFD(ctx context.Context, c FDPassingExecutor, f *os.File) (set int64, err error) {
	var added struct {
		Set int64 `json:"fdset-id"`
	}
	args := struct {
		Opaque string `json:"opaque"`
	}{stateOpaque}
	err = c.ExecuteWithFile(ctx, "add-fd", args, &added, f)
	return added.Set, err
}

// removeFD closes QEMU's descriptors in an fdset. Call it after "cont": while the guest is stopped,
// QEMU 7.2 reports success but closes nothing. Calling it again later works.
func removeFD(ctx context.Context, c Executor, set int64) error {
	return c.Execute(ctx, "remove-fd", struct {
		Set int64 `json:"fdset-id"`
	}{set}, nil)
}

// RemoveStaleFDSets removes all fdsets that this package created in QEMU, on any connection, and
// returns their number. Use it after reconnecting to a QEMU that a previous agent process used,
// while the guest is running and no DeviceStateFile is in use.
func RemoveStaleFDSets(ctx context.Context, c Executor) (int, error) {
	var sets []struct {
		Set int64 `json:"fdset-id"`
		FDs []struct {
			Opaque string `json:"opaque"`
		} `json:"fds"`
	}
	if err := c.Execute(ctx, "query-fdsets", nil, &sets); err != nil {
		return 0, err
	}
	removed := 0
	for _, s := range sets {
		if len(s.FDs) != 1 || s.FDs[0].Opaque != stateOpaque {
			continue
		}
		if err := removeFD(ctx, c, s.Set); err != nil {
			return removed, err
		}
		removed++
	}
	return removed, nil
}

// reopenWriteOnly reopens f write-only, as QEMU requires, with an independent offset that starts at
// 0.
func reopenWriteOnly(f *os.File) (*os.File, error) {
	dup, err := duplicate(f)
	if err != nil {
		return nil, err
	}
	defer dup.Close()
	path := fmt.Sprintf("/proc/self/fd/%d", dup.Fd())
	fd, err := unix.Open(path, unix.O_WRONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("open %s for writing: %w", f.Name(), err)
	}
	return os.NewFile(uintptr(fd), f.Name()), nil
}

// WithFile passes a file to QEMU, and calls use with the path under which QEMU can open it. The guest must be
// running; see removeFD.
func WithFile(ctx context.Context, c FDPassingExecutor, f *os.File, use func(path string) error) error {
	set, err := addFD(ctx, c, f)
	if err != nil {
		return err
	}
	return errors.Join(use(fdsetPath(set)), removeFD(ctx, c, set))
}

// CloseFD closes a descriptor that was passed to QEMU with getfd.
func CloseFD(ctx context.Context, c Executor, name string) error {
	return c.Execute(ctx, "closefd", struct {
		Name string `json:"fdname"`
	}{name}, nil)
}
