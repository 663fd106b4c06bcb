package nbd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/vm/wait"
)

// Device is the storage behind an export. Its methods are called concurrently, with ranges that the
// server has checked against Size. Blocked methods must return when the Device's owner shuts down,
// or the server cannot stop.
type Device interface {
	// Size returns the size in bytes, which must not change.
	Size() int64
	// ReadAt fills p from offset off.
	ReadAt(p []byte, off int64) (int, error)
	// WriteAt writes p at offset off. It must not retain p.
	WriteAt(p []byte, off int64) (int, error)
	// Discard trims or zeroes a range. If zero is set, the range must read as zeroes afterwards;
	// otherwise its content is undefined (TRIM).
	Discard(off, length int64, zero bool) error
	// Flush makes acknowledged writes durable.
	Flush() error
}

// Export is one named Device of a server.
type Export struct {
	Device   Device
	ReadOnly bool
	// Exclusive admits one connection to the transmission phase at a time. A new connection closes
	// the previous one and waits for its requests to complete.
	Exclusive bool
	// NoFlush tells clients not to send flushes.
	NoFlush bool
	// MergeReplies answers the requests that have arrived together with one system call. It suits an
	// AsyncWriter that completes most writes at once, and never blocks.
	MergeReplies bool
	// MaxRequest, if not 0, tells clients to split reads and writes into requests of at most this many bytes.
	MaxRequest uint32
	// Sequential runs each request on the connection's goroutine, and without an allocation. It needs MaxRequest, and closes
	// the connection of a client that exceeds it.
	Sequential bool
	// OnConnect and OnDisconnect, if set, are called when a connection enters and leaves the transmission phase.
	OnConnect, OnDisconnect func()
}

// Server serves exports by name. It may serve several listeners.
type Server struct {
	log     *slog.Logger
	exports map[string]*exportState
	sparse  bool // every Device implements SparseDevice
}

type exportState struct {
	Export
	exclusive sync.Mutex                  // held by the active connection of an exclusive export
	replies   atomic.Pointer[replyWriter] // of the newest such connection

	mu      sync.Mutex
	current net.Conn
}

// NewServer returns a server for the given exports.
func NewServer(exports map[string]Export, log *slog.Logger) *Server {
	s := &Server{log: log, exports: make(map[string]*exportState, len(exports)), sparse: true}
	for name, export := range exports {
		s.exports[name] = &exportState{Export: export}
		if _, ok := export.Device.(SparseDevice); !ok {
			s.sparse = false
		}
	}
	return s
}

// Serve accepts connections until ctx is cancelled, then closes the listener and waits for all
// connections to finish.
func (s *Server) Serve(ctx context.Context, listener net.Listener) error {
	var connections sync.WaitGroup
	defer connections.Wait()
	stop := context.AfterFunc(ctx, func() { listener.Close() })
	defer stop()
	for {
		conn, err := listener.Accept()
		switch {
		case ctx.Err() != nil:
			if err == nil {
				conn.Close()
			}
			return nil
		case errors.Is(err, net.ErrClosed):
			return fmt.Errorf("accept nbd connections on %s: %w", listener.Addr(), err)
		case err != nil:
			// The process is out of file descriptors, or the client has already disconnected. A
			// later Accept may succeed.
			s.log.Warn("accept nbd connection", "address", listener.Addr().String(), "error", err)
			wait.Sleep(ctx, 100*time.Millisecond)
			continue
		}
		connections.Go(func() {
			if err := s.ServeConn(ctx, conn); err != nil && ctx.Err() == nil {
				s.log.Info("nbd connection ended", "address", listener.Addr().String(), "error", err)
			}
		})
	}
}

// ServeConn serves conn until it fails, the client disconnects or ctx is cancelled, and then closes
// it. It returns after the last Device call has returned, with nil for a clean disconnect.
func (s *Server) ServeConn(ctx context.Context, conn net.Conn) error {
	defer conn.Close()
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()
	var agreed extensions
	export, err := s.negotiate(conn, &agreed)
	if err != nil || export == nil {
		return err
	}
	if export.Exclusive {
		export.acquire(conn)
		defer export.release(conn)
	}
	if export.OnConnect != nil {
		export.OnConnect()
	}
	if export.OnDisconnect != nil {
		defer export.OnDisconnect()
	}
	return transmit(conn, export, agreed)
}

// acquire gives conn exclusive access to the export. It closes the previous connection and waits
// until that connection's requests have completed. If an even newer connection arrives during the
// wait, it closes conn in turn, so only the newest connection serves requests.
func (e *exportState) acquire(conn net.Conn) {
	e.mu.Lock()
	if e.current != nil {
		e.current.Close()
	}
	e.current = conn
	e.mu.Unlock()
	e.exclusive.Lock()
}

func (e *exportState) release(conn net.Conn) {
	e.mu.Lock()
	if e.current == conn {
		e.current = nil
	}
	e.mu.Unlock()
	e.exclusive.Unlock()
}
