package disk

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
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

// Qcow2ExportSuffix turns a disk's name into that of the export of its Qcow2View.
const Qcow2ExportSuffix = ".qcow2"

// SetNBDBacking makes the exported Qcow2View of a disk the backing file of a new, empty qcow2 image. The server does
// not have to be running yet.
func (t QEMUImg) SetNBDBacking(ctx context.Context, path, socket, diskName string) error {
	name := nbdBackingNames(socket, diskName)[0]
	if _, _, err := t.run(ctx, []diskUse{fills(path)}, "rebase", "-u", "-f", "qcow2", "-F", "qcow2", "-b", name, path); err != nil {
		return fmt.Errorf("set an NBD export as the backing file of %s: %w", path, err)
	}
	return Sync(path)
}

// nbdBackingNames returns the name that SetNBDBacking stores, and the one of the raw export, which releases up to 0.3.0 have stored.
func nbdBackingNames(socket, diskName string) []string {
	name := func(node map[string]any, export string) string {
		node["file"] = map[string]any{
			"driver": "nbd", "export": export, "reconnect-delay": nbdReconnectSeconds, "open-timeout": nbdOpenSeconds,
			"server": map[string]string{"type": "unix", "path": socket},
		}
		text, _ := json.Marshal(node) // strings and numbers cannot fail to marshal
		return "json:" + string(text)
	}
	// With small cache entries, a guest's read waits only for the map of the 32 MiB around it.
	view := map[string]any{"driver": "qcow2", "l2-cache-entry-size": 4096, "l2-cache-size": 1 << 20}
	return []string{name(view, diskName+Qcow2ExportSuffix), name(map[string]any{"driver": "raw"}, diskName)}
}

// isNBDBacking reports whether name is one of the nbdBackingNames of any disk at socket.
func isNBDBacking(name, socket string) bool {
	var node struct{ File struct{ Export string } }
	return json.Unmarshal([]byte(strings.TrimPrefix(name, "json:")), &node) == nil &&
		slices.Contains(nbdBackingNames(socket, strings.TrimSuffix(node.File.Export, Qcow2ExportSuffix)), name)
}
