package watchdog

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/vm/guard"
)

// attachTimeout limits how long attaching to a guard may take.
const attachTimeout = 500 * time.Millisecond

// errRunning means that another daemon serves the socket.
var errRunning = errors.New("a watchdog daemon is already running")

// RunDaemon runs the watchdog daemon until the device is no longer needed. After ctx is canceled,
// RunDaemon returns as soon as no guest needs the device.
func RunDaemon(ctx context.Context, config DaemonConfig) error {
	listener, err := listen(config.Socket)
	if err != nil {
		return fmt.Errorf("start the watchdog daemon for %s: %w", config.Device, err)
	}
	if err := guard.LockMemoryAndRaisePriority(); err != nil {
		config.Log.Warn("the watchdog daemon is not fully protected", "error", err)
	}
	return runDaemon(ctx, config, listener)
}

func runDaemon(ctx context.Context, c DaemonConfig, listener *net.UnixListener) error {
	d := newDaemon(c)
	inner, cancel := context.WithCancel(context.WithoutCancel(ctx))
	d.tasks.Go(func() { d.serve(inner, listener) })
	d.run(inner, ctx.Done())
	cancel()
	_ = listener.Close() // also removes the socket file
	d.tasks.Wait()
	return nil
}

// listen locks the socket path for the life of the process and listens on it.
func listen(path string) (*net.UnixListener, error) {
	lock, err := unix.Open(path+".lock", unix.O_RDWR|unix.O_CREAT|unix.O_CLOEXEC, 0o600)
	if err != nil {
		return nil, fmt.Errorf("lock its socket: %w", err)
	}
	if err := unix.Flock(lock, unix.LOCK_EX|unix.LOCK_NB); err != nil {
		_ = unix.Close(lock)
		return nil, fmt.Errorf("%w (socket %s): %w", errRunning, path, err)
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	l, err := net.ListenUnix("unixpacket", &net.UnixAddr{Name: path, Net: "unixpacket"})
	if err != nil {
		return nil, fmt.Errorf("listen for agents: %w", err)
	}
	return l, os.Chmod(path, 0o600)
}

func (d *daemon) serve(ctx context.Context, l *net.UnixListener) {
	for {
		conn, err := l.AcceptUnix()
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			d.config.Log.Error("cannot accept a connection from an agent", "error", err)
			time.Sleep(attachTimeout) // possibly out of descriptors
			continue
		}
		d.tasks.Go(func() { d.serveAgent(ctx, conn) })
	}
}

// serveAgent handles one agent's requests until it disconnects.
func (d *daemon) serveAgent(ctx context.Context, conn *net.UnixConn) {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if !d.countAgent(ctx, 1) {
		return
	}
	defer d.countAgent(ctx, -1)
	buf := make([]byte, maxPacket)
	for {
		n, err := conn.Read(buf)
		if err != nil || n == 0 {
			return
		}
		var r request
		answer, refused := DaemonState{}, json.Unmarshal(buf[:n], &r)
		if refused == nil && r.LeaseSeconds > 0 {
			select {
			case d.leases <- time.Duration(r.LeaseSeconds * float64(time.Second)).Round(time.Millisecond):
			case <-ctx.Done():
				return
			}
		}
		if refused == nil && r.Watch != "" {
			refused = d.watch(ctx, r.Watch)
		}
		stateCh := make(chan DaemonState, 1)
		select {
		case d.stateRequests <- stateCh:
			answer = <-stateCh
		case <-ctx.Done():
			return
		}
		if refused != nil {
			answer.Refused = refused.Error()
		}
		packet, err := json.Marshal(answer)
		if err != nil {
			return
		}
		if _, err := conn.Write(packet); err != nil {
			return
		}
	}
}

func (d *daemon) countAgent(ctx context.Context, n int) bool {
	select {
	case d.agentDeltas <- n:
		return true
	case <-ctx.Done():
		return false
	}
}

// watch attaches to a guard and starts monitoring it. It does nothing if the guard's QEMU has
// exited.
func (d *daemon) watch(ctx context.Context, path string) error {
	attachCtx, cancel := context.WithTimeout(ctx, attachTimeout)
	defer cancel()
	client, err := guard.Attach(attachCtx, path)
	if errors.Is(err, guard.ErrGone) || errors.Is(err, guard.ErrNoGuard) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("monitor the guard of %s: %w", path, err)
	}
	select {
	case d.added <- client:
		return nil
	case <-ctx.Done():
		return client.Close()
	}
}
