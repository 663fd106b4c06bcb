package disk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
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

// QEMUImg runs qemu-img on trusted disks. The zero value finds qemu-img in $PATH.
type QEMUImg struct {
	Path string // path of the program; empty means "qemu-img"
}

// run executes qemu-img, and kills it when ctx is done. It returns the exit code for subcommands
// that give it a meaning; a nonzero code is also returned as an error.
func (t QEMUImg) run(ctx context.Context, args ...string) (output []byte, code int, err error) {
	program := t.Path
	if program == "" {
		program = "qemu-img"
	}
	var stdout, stderr bytes.Buffer
	command := exec.CommandContext(ctx, program, args...)
	command.Stdout, command.Stderr = &stdout, &stderr
	command.Env = []string{"LC_ALL=C", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"}
	command.WaitDelay = 2 * time.Second
	err = command.Run()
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

// qemuIO returns the program qemu-io, which is installed next to qemu-img.
func (t QEMUImg) qemuIO() string {
	if strings.Contains(t.Path, "/") {
		return filepath.Join(filepath.Dir(t.Path), "qemu-io")
	}
	return "qemu-io"
}

func checkFormat(format string) error {
	if format != "raw" && format != "qcow2" {
		return fmt.Errorf("%w %q: use raw or qcow2", errFormat, format)
	}
	return nil
}
