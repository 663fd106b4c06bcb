package disk

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"

	"vmctl/vm/sandbox"
)

// ServeNBD exports an idle image read-only on a Unix socket with qemu-nbd, to the first client that
// connects. If allowWriters is set, the image is not locked, so another process may start writing
// to it. qemu-nbd exits when the client disconnects, when ctx is done, or when this process dies.
// The exited channel then yields nil after a clean exit, and an error otherwise.
func (t QEMUImg) ServeNBD(ctx context.Context, path, format, socket string, allowWriters bool) (exited <-chan error, err error) {
	if err := checkFormat(format); err != nil {
		return nil, fmt.Errorf("export %s over NBD: %w", path, err)
	}
	access, err := t.accessFor(ctx, reads(path, format))
	if err != nil {
		return nil, fmt.Errorf("export %s over NBD: %w", path, err)
	}
	var stderr sandbox.Output
	image := []string{"--format=" + format, qemuName(path)}
	if allowWriters && !IsRBD(path) {
		escaped := strings.ReplaceAll(path, ",", ",,")
		options := fmt.Sprintf("driver=%s,file.driver=%s,file.locking=off,file.filename=%s", format, ProtocolNode(path)["driver"], escaped)
		image = []string{"--image-opts", options}
	}
	listener, err := sandbox.Listen(socket)
	if err != nil {
		return nil, fmt.Errorf("export %s over NBD: %w", path, err)
	}
	defer listener.Close()
	access.Inherited = []*os.File{listener}
	server, err := sandbox.Tool{
		Program: t.sibling("qemu-nbd"), Args: append([]string{"--read-only"}, image...), Access: access, Stderr: &stderr, SocketActivation: true,
	}.Start(ctx)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("export %s over NBD: %w", path, err), os.Remove(socket))
	}
	done := make(chan error, 1)
	go func() {
		defer close(done)
		err := server.Wait()
		if _ = os.Remove(socket); err != nil {
			done <- fmt.Errorf("export %s over NBD: qemu-nbd: %w: %s", path, err, strings.TrimSpace(stderr.String()))
		}
	}()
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
	if _, _, err := t.run(ctx, []diskUse{fills(path)}, "rebase", "-u", "-f", "qcow2", "-F", "raw", "-b", nbdBackingName(socket, export), path); err != nil {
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

// isNBDBacking reports whether name is the nbdBackingName of any export at socket.
func isNBDBacking(name, socket string) bool {
	var node struct{ File struct{ Export string } }
	return json.Unmarshal([]byte(strings.TrimPrefix(name, "json:")), &node) == nil && name == nbdBackingName(socket, node.File.Export)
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
	out := sandbox.Output{Limit: commands.Len() + sandbox.MessageLimit} // a prompt is shorter than its command, so the first failure fits
	// The image is new, so one sync at the end replaces several for each table.
	err = sandbox.Tool{
		Program: t.sibling("qemu-io"), Args: []string{"-t", "unsafe", "json:" + string(file)}, Access: sandbox.Access{Write: []string{path}},
		Stdin: &commands, Stdout: &out, Stderr: &out,
	}.Run(ctx)
	// qemu-io exits with status 0 even if a command fails.
	if err != nil || strings.Contains(strings.ReplaceAll(out.String(), "qemu-io> ", ""), "failed") {
		return fmt.Errorf("zero ranges of %s: %w: %s", path, err, &out)
	}
	return Sync(path)
}
