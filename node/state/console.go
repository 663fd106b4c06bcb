package state

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"vmctl/vm"
)

// maxSerialBacklog is how many bytes of output may wait for one client. A client that falls further behind
// is disconnected, so that it stalls neither the guest nor the other clients.
const maxSerialBacklog = 1 << 20

var errSerialOverrun = errors.New("the client did not keep up with the serial console's output")

// serialConsole shares QEMU's single serial connection among clients. Every client receives all output, and
// every client can type.
type serialConsole struct {
	mu      sync.Mutex
	conn    net.Conn // nil while there is no client
	clients map[*serialClient]bool
	readers sync.WaitGroup
	closed  bool
}

type serialClient struct {
	net.Conn // for writes only
	console  *serialConsole
	readable *sync.Cond
	backlog  bytes.Buffer
	err      error // returned after the backlog
}

// DialSerial connects a client to the machine's serial console.
func (m *Machine) DialSerial(ctx context.Context, socketPath string) (io.ReadWriteCloser, error) {
	s := &m.serial
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, vm.ErrStopped
	}
	if s.conn == nil {
		conn, err := new(net.Dialer).DialContext(ctx, "unix", socketPath)
		if err != nil {
			return nil, err
		}
		clients := map[*serialClient]bool{}
		s.conn, s.clients = conn, clients
		s.readers.Go(func() { s.distribute(conn, clients) })
	}
	client := &serialClient{Conn: s.conn, console: s, readable: sync.NewCond(&s.mu)}
	s.clients[client] = true
	return client, nil
}

func (s *serialConsole) distribute(conn net.Conn, clients map[*serialClient]bool) {
	buffer := make([]byte, 4096)
	for ended := false; !ended; {
		n, err := conn.Read(buffer)
		ended = err != nil
		s.mu.Lock()
		for client := range clients {
			client.backlog.Write(buffer[:n])
			if client.readable.Broadcast(); ended {
				s.disconnect(client, io.EOF)
			} else if client.backlog.Len() > maxSerialBacklog {
				s.disconnect(client, errSerialOverrun)
			}
		}
		s.mu.Unlock()
	}
}

// disconnect removes a client, and frees QEMU's socket after the last one. The caller must hold s.mu.
func (s *serialConsole) disconnect(client *serialClient, reason error) {
	if !s.clients[client] {
		return
	}
	client.err = reason
	client.readable.Broadcast()
	if delete(s.clients, client); len(s.clients) == 0 {
		s.conn.Close()
		s.conn = nil
	}
}

func (s *serialConsole) close() {
	defer s.readers.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	for client := range s.clients {
		s.disconnect(client, io.EOF)
	}
}

func (c *serialClient) Read(p []byte) (int, error) {
	c.console.mu.Lock()
	defer c.console.mu.Unlock()
	for c.backlog.Len() == 0 {
		if c.err != nil {
			return 0, c.err
		}
		c.readable.Wait()
	}
	return c.backlog.Read(p)
}

// Write blocks while the guest does not read. It wakes regularly, because Close leaves the shared connection open.
func (c *serialClient) Write(p []byte) (written int, err error) {
	for {
		c.console.mu.Lock()
		err = c.err
		c.console.mu.Unlock()
		if err != nil {
			return written, err
		}
		_ = c.SetWriteDeadline(time.Now().Add(time.Second))
		n, err := c.Conn.Write(p[written:])
		if written += n; !errors.Is(err, os.ErrDeadlineExceeded) {
			return written, err
		}
	}
}

func (c *serialClient) Close() error {
	c.console.mu.Lock()
	defer c.console.mu.Unlock()
	c.console.disconnect(c, net.ErrClosed)
	return nil
}

// DialVNC connects to the machine's VNC display.
func (m *Machine) DialVNC(ctx context.Context, socketPath string) (io.ReadWriteCloser, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "unix", socketPath)
	if err != nil {
		return nil, err
	}
	return vm.NewPauseAwareVNCConn(ctx, m, conn), nil
}
