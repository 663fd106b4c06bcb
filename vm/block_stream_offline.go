package vm

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"time"

	"vmctl/vm/disk"
	"vmctl/vm/qmp"
	"vmctl/vm/sandbox"
)

// offlineStreamExitTimeout is how long an interrupted stream may take to store its progress. A QEMU that waits for the
// backup target never ends by itself.
const offlineStreamExitTimeout = 5 * time.Second

// negotiationTimeout is how long a new QEMU may take to accept the first command on one connection.
const negotiationTimeout = 5 * time.Second

// OfflineStream streams the disks of a stopped guest in a QEMU without a machine. `qemu-img rebase` cannot do this, because
// it drops the backing file before the data is durable.
type OfflineStream struct {
	QEMU   string
	Layout Layout
	Log    *slog.Logger
}

// StreamFromBacking is like BlockDevice.StreamFromBacking, for the qcow2 image at path. The image is closed when it returns.
func (s OfflineStream) StreamFromBacking(ctx context.Context, diskName, path string, stream Stream) (err error) {
	if err := disk.CheckSelfContained(path, "qcow2", s.Layout.InstantRestoreNBDSocket(), diskName); err != nil {
		return err
	}
	nodes, file := InitialBlockNodes(0), disk.ProtocolNode(path)
	file["node-name"] = nodes.File
	// No guest flushes the image. With this cache, QEMU writes its tables after each 32 MiB, so that a crash costs little progress.
	image, err := json.Marshal(qmpObject{"driver": "qcow2", "node-name": nodes.Format, "file": file, "l2-cache-entry-size": 4096, "l2-cache-size": 8192})
	if err != nil {
		return err
	}
	socket := s.Layout.offlineStreamQMPSocket()
	listener, err := sandbox.Listen(socket)
	if err != nil {
		return fmt.Errorf("stream disk %s: %w", diskName, err)
	}
	defer os.Remove(socket)

	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var stderr sandbox.Output
	qemu, err := sandbox.Tool{
		Program: s.QEMU,
		Args: []string{"-nodefaults", "-no-user-config", "-display", "none", "-machine", "none", "-sandbox", seccompOptions,
			"-chardev", "socket,id=qmp,fd=3,server=on,wait=off", "-qmp", "chardev:qmp", "-blockdev", string(image)},
		Access: sandbox.Access{Write: []string{path}, Inherited: []*os.File{listener}, Sockets: []string{s.Layout.InstantRestoreNBDSocket()}},
		Stderr: &stderr, StopTimeout: offlineStreamExitTimeout,
	}.Start(ctx)
	if _ = listener.Close(); err != nil {
		return fmt.Errorf("stream disk %s: %w", diskName, err)
	}
	defer func() {
		stop()
		var exit *exec.ExitError
		if errors.As(qemu.Wait(), &exit) && err != nil && exit.ExitCode() > 0 { // a stream that has succeeded is durable already
			err = fmt.Errorf("stream disk %s: %s", diskName, strings.TrimSpace(stderr.String()))
		}
	}()
	monitor, err := dialStartingQEMU(ctx, socket, negotiationTimeout, s.Log)
	if err != nil {
		return err
	}
	defer monitor.Close()

	stream.NBDSocket = s.Layout.offlineStreamNBDSocket() // the end of the guest's last QEMU may still remove that one's socket
	defer os.Remove(stream.NBDSocket)
	if err := startNBDServerOutside(ctx, monitor, stream.NBDSocket); err != nil {
		return fmt.Errorf("stream disk %s: %w", diskName, err)
	}
	return BlockDevice{Monitor: monitor, Name: diskName}.StreamFromBacking(ctx, stream)
}

// dialStartingQEMU connects to a socket that has listened since before its QEMU began. QEMU sometimes greets such an early client,
// but never answers its first command, so a connection that stays silent for timeout is replaced.
func dialStartingQEMU(ctx context.Context, socket string, timeout time.Duration, log *slog.Logger) (*qmp.Client, error) {
	for {
		attempt, cancel := context.WithTimeout(ctx, timeout)
		monitor, err := qmp.Dial(attempt, socket, log)
		cancel()
		if !errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil {
			return monitor, err
		}
	}
}

// startNBDServerOutside makes QEMU serve a socket that it cannot create from within its sandbox.
func startNBDServerOutside(ctx context.Context, monitor *qmp.Client, socket string) error {
	listener, err := sandbox.Listen(socket)
	if err != nil {
		return err
	}
	defer listener.Close()

	const name = "nbd-server"
	if err := monitor.ExecuteWithFile(ctx, "getfd", qmpObject{"fdname": name}, nil, listener); err != nil {
		return err
	}
	return monitor.Execute(ctx, "nbd-server-start", qmpObject{"addr": qmpObject{"type": "fd", "data": qmpObject{"str": name}}}, nil)
}
