package disk

import (
	"bytes"
	"context"
	"encoding/json"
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
		escaped := strings.ReplaceAll(path, ",", ",,")
		options := fmt.Sprintf("driver=%s,file.driver=%s,file.locking=off,file.filename=%s", format, ProtocolNode(path)["driver"], escaped)
		image = []string{"--image-opts", options}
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

const (
	// nbdReconnectSeconds is how long a guest's read waits for the NBD server to come back. The
	// value amounts to years: the data exists nowhere else, so the read must not fail.
	nbdReconnectSeconds = 1 << 28
	// nbdOpenSeconds is how long a starting QEMU waits for the NBD server.
	nbdOpenSeconds = 20
)

// SetNBDBacking makes an NBD export the backing file of a new, empty qcow2 image. The server does
// not have to be running yet.
func (t QEMUImg) SetNBDBacking(ctx context.Context, path, socket, export string) error {
	if _, _, err := t.run(ctx, "rebase", "-u", "-f", "qcow2", "-F", "raw", "-b", nbdBackingName(socket, export), path); err != nil {
		return fmt.Errorf("set an NBD export as the backing file of %s: %w", path, err)
	}
	return Sync(path)
}

func nbdBackingName(socket, export string) string {
	name, _ := json.Marshal(map[string]any{"driver": "raw", "file": map[string]any{ // strings and numbers cannot fail to marshal
		"driver": "nbd", "export": export, "reconnect-delay": nbdReconnectSeconds, "open-timeout": nbdOpenSeconds,
		"server": map[string]string{"type": "unix", "path": socket},
	}})
	return "json:" + string(name)
}

// maxZeroWrite is the most bytes that one qemu-io write command may zero.
const maxZeroWrite = 1 << 30

// ZeroRanges marks ranges of a new qcow2 image as zero, so that they are never read from its
// backing file. Each range is an offset and a length, and must be cluster-aligned except at the end
// of the disk.
func (t QEMUImg) ZeroRanges(ctx context.Context, path string, ranges [][2]int64) error {
	file, err := json.Marshal(map[string]any{"driver": "qcow2", "backing": nil, "file": map[string]string{"driver": "file", "filename": path}})
	if err != nil || len(ranges) == 0 {
		return err
	}
	var commands bytes.Buffer
	for _, p := range ranges {
		for at, end := p[0], p[0]+p[1]; at < end; at += maxZeroWrite {
			fmt.Fprintf(&commands, "write -z -q %d %d\n", at, min(maxZeroWrite, end-at))
		}
	}
	command := exec.CommandContext(ctx, t.qemuIO(), "json:"+string(file))
	command.Stdin = &commands
	// qemu-io exits with status 0 even if a command fails.
	if out, err := command.CombinedOutput(); err != nil || strings.Contains(strings.ReplaceAll(string(out), "qemu-io> ", ""), "failed") {
		return fmt.Errorf("zero ranges of %s: %w: %s", path, err, out)
	}
	return Sync(path)
}
