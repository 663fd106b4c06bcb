package guard

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"
)

// ActivityLogInvalidator configures the guard to delete File when the agent disconnects from
// Socket. File is the activity log, in which the agent records the recently written disk extents,
// as in DRBD. Without an agent, QEMU goes on writing and the log misses those writes. A resync that
// trusted such a log would skip changed extents, so the guard deletes it.
type ActivityLogInvalidator struct {
	Socket string `json:"socket"`
	File   string `json:"file"`
}

// ActivityLogDeleteDelay is how long the guard waits, after the agent has disconnected, before it deletes
// the activity log of recent disk writes. If QEMU exits within that time, the log is kept. A new connection ends the wait.
const ActivityLogDeleteDelay = time.Second

type sentinelServer struct {
	file     string
	listener net.Listener
}

func (s *ActivityLogInvalidator) listen() (*sentinelServer, error) {
	if s == nil {
		return nil, nil
	}
	_ = os.Remove(s.Socket)
	listener, err := net.Listen("unix", s.Socket)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(s.Socket, 0o600); err != nil {
		return nil, errors.Join(err, listener.Close())
	}
	return &sentinelServer{s.File, listener}, nil
}

// run accepts one agent at a time, and deletes the activity log after that agent has disconnected,
// because the log then misses disk writes. The next agent gets its one-byte greeting only
// afterwards, so the log that it creates is not deleted by mistake.
func (s *sentinelServer) run(ctx context.Context, log *slog.Logger) {
	var accepting sync.WaitGroup
	defer accepting.Wait()
	defer s.listener.Close()
	agents := make(chan net.Conn)
	accepting.Go(func() { s.accept(ctx, agents) })
	for conn := net.Conn(nil); ; {
		if conn == nil {
			select {
			case conn = <-agents:
			case <-ctx.Done():
				return
			}
		}
		stop := context.AfterFunc(ctx, func() { conn.Close() })
		var one [1]byte
		if _, err := conn.Write(one[:]); err == nil {
			_, _ = conn.Read(one[:])
		}
		stop()
		conn.Close()
		select {
		case conn = <-agents: // its guest may be paused until the greeting
		case <-time.After(ActivityLogDeleteDelay):
			conn = nil
		case <-ctx.Done():
			return
		}
		if err := removeDurably(s.file); err != nil {
			log.Error("cannot remove the activity log after the agent disconnected", "error", err)
		}
	}
}

// accept passes connections on until ctx is done. After an error it closes the listener, so that no agent waits for a greeting.
func (s *sentinelServer) accept(ctx context.Context, agents chan<- net.Conn) {
	defer s.listener.Close()
	for {
		conn, err := s.listener.Accept()
		if err != nil {
			return
		}
		select {
		case agents <- conn:
		case <-ctx.Done():
			conn.Close()
			return
		}
	}
}

func removeDurably(path string) error {
	if err := os.Remove(path); errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// ErrNoActivityLogInvalidator means that the guard is from a release that does not delete the activity log when
// the agent disconnects.
var ErrNoActivityLogInvalidator = errors.New("the guest was started by an earlier version of vmctl")

// ConnectActivityLogInvalidator connects to the socket on which a guard watches for the agent's
// exit. The caller may create the activity log of recent disk writes only while the connection is
// open. The guard deletes the log after the connection closes.
func ConnectActivityLogInvalidator(ctx context.Context, socket string) (io.Closer, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socket)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, ErrNoActivityLogInvalidator
	}
	if err != nil {
		return nil, fmt.Errorf("connect to the guard's sentinel: %w", err)
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	if _, err = conn.Read(make([]byte, 1)); !stop() || err != nil {
		conn.Close()
		return nil, fmt.Errorf("wait for the guard's sentinel: %w", errors.Join(context.Cause(ctx), err))
	}
	return conn, nil
}
