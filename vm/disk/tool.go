package disk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"vmctl/vm/sandbox"
)

// Errors of operations on image files. Test for them with errors.Is.
var (
	// errExists means that the path is taken. The existing file was not touched.
	errExists = errors.New("file exists already")
	// errInUse means that another guest or program has locked the image.
	errInUse = errors.New("disk is in use")
	// ErrShrink means that the new size is smaller than the current size.
	ErrShrink = errors.New("a disk cannot shrink")
	// ErrTooLarge means that the size exceeds the file system's maximum file size, regardless of
	// free space.
	ErrTooLarge = errors.New("the file system cannot hold so large a file")
	// errFormat means that the format is neither raw nor qcow2.
	errFormat = errors.New("unknown disk format")
)

// QEMUImg runs qemu-img, qemu-io and qemu-nbd on the disks of guests, in the sandbox. The zero value finds them in $PATH.
type QEMUImg struct {
	Path string // path of the program; empty means "qemu-img"
	// BackingSocket is the NBD server that a disk may have as its backing file, during an instant restore.
	BackingSocket string
}

// maxReport limits qemu-img's JSON output. It has room for qcow2's 65,536 snapshots, but not for `qemu-img map`, whose
// output grows with the disk.
const maxReport = 32 << 20

// run executes qemu-img, and kills it when ctx is done. It returns the exit code for subcommands
// that give it a meaning; a nonzero code is also returned as an error.
func (t QEMUImg) run(ctx context.Context, uses []diskUse, args ...string) (output []byte, code int, err error) {
	stdout, stderr := sandbox.Output{Limit: maxReport}, sandbox.Output{}
	tool := sandbox.Tool{Program: cmp.Or(t.Path, "qemu-img"), Args: args, Stdout: &stdout, Stderr: &stderr}
	if tool.Access, err = t.accessFor(ctx, uses...); err == nil {
		if args[0] == "info" && !tool.Network { // an RBD image has no header to parse
			tool.MaxMemory, tool.MaxCPUTime = maxMemory, openTimeout
		}
		err = tool.Run(ctx)
	}
	if ctx.Err() != nil {
		return nil, -1, fmt.Errorf("qemu-img %s: %w", args[0], ctx.Err())
	}
	if err == nil {
		return stdout.Bytes(), 0, nil
	}
	message := strings.TrimSpace(strings.ReplaceAll(stderr.String(), "qemu-img: ", ""))
	if strings.Contains(message, `Failed to get`) && strings.Contains(message, "lock") {
		err = errInUse
	}
	// The second message is how qemu-img reports EFBIG when it creates a qcow2 image.
	if strings.Contains(message, "File too large") || strings.Contains(message, "The image size is too large") {
		err = ErrTooLarge
	}
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		code = exit.ExitCode()
	}
	if message == "" {
		return stdout.Bytes(), code, fmt.Errorf("qemu-img %s: %w", args[0], err)
	}
	return stdout.Bytes(), code, fmt.Errorf("qemu-img %s: %w: %s", args[0], err, message)
}

// sibling returns a program that is installed next to qemu-img.
func (t QEMUImg) sibling(name string) string { return filepath.Join(filepath.Dir(t.Path), name) }

// memoryFile returns a file with the given content that a tool can inherit.
func memoryFile(name string, content []byte) (*os.File, error) {
	fd, err := unix.MemfdCreate(name, unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create %s in memory: %w", name, err)
	}
	file := os.NewFile(uintptr(fd), name)
	if _, err := file.Write(content); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

func checkFormat(format string) error {
	if format != "raw" && format != "qcow2" {
		return fmt.Errorf("%w %q: use raw or qcow2", errFormat, format)
	}
	return nil
}
