package disk

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"
)

// ServeNBD exports an idle image read-only on a Unix socket with qemu-nbd, to the first client that
// connects. If allowWriters is set, the image is not locked, so another process may start writing
// to it. qemu-nbd exits when the client disconnects, when ctx is done, or when this process dies.
// The exited channel then yields nil after a clean exit, and an error otherwise.
func (t QEMUImg) ServeNBD(ctx context.Context, path, format, socket string, allowWriters bool) (exited <-chan error, err error) {
	if err := checkFormat(format); err != nil {
		return nil, fmt.Errorf("export %s over NBD: %w", path, err)
	}
	program := "qemu-nbd" // installed next to qemu-img
	if t.Path != "" {
		program = filepath.Join(filepath.Dir(t.Path), program)
	}
	var stderr bytes.Buffer
	image := []string{"--format=" + format, qemuName(path)}
	if allowWriters && !IsRBD(path) {
		image = []string{"--image-opts", fmt.Sprintf("driver=%s,file.driver=%s,file.locking=off,file.filename=%s", format, ProtocolNode(path)["driver"], strings.ReplaceAll(path, ",", ",,"))}
	}
	command := exec.CommandContext(ctx, program, append([]string{"--read-only", "--socket=" + socket}, image...)...)
	command.Stderr = &stderr
	command.Env = []string{"LC_ALL=C", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"}
	command.WaitDelay = 2 * time.Second
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	started, done := make(chan error), make(chan error, 1)
	go func() {
		// Pdeathsig fires when the thread that started the child exits, so keep that thread alive.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		err := command.Start()
		if started <- err; err != nil {
			return
		}
		if err := command.Wait(); err != nil {
			done <- fmt.Errorf("export %s over NBD: qemu-nbd: %w: %s", path, err, strings.TrimSpace(stderr.String()))
		}
		close(done)
	}()
	if err := <-started; err != nil {
		return nil, fmt.Errorf("export %s over NBD: %w", path, err)
	}
	return done, nil
}
