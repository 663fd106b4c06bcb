package qmptest

import (
	"encoding/json"
	"errors"
	"net"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"
)

// QEMU72Greeting is the greeting of Debian's QEMU 7.2.
const QEMU72Greeting = `{"QMP": {"version": {"qemu": {"micro": 22, "minor": 2, "major": 7}, ` +
	`"package": "Debian 1:7.2+dfsg-7+deb12u18"}, "capabilities": ["oob"]}}`

// ErrNoReply can be returned by a Handler to send no reply.
var ErrNoReply = errors.New("no reply")

// Handler returns the result of a command, or an error. A *qmp.Error keeps its class, and any other
// error becomes a GenericError. As in QEMU, other commands wait while a handler runs. A handler
// should return when call.Done() is closed.
type Handler func(call *Call) (any, error)

// Server is a fake QEMU monitor. It is safe for concurrent use.
type Server struct {
	// Greeting is sent to each new client unless it is empty. Set it before Listen.
	Greeting string

	path     string
	dir      string
	listener *net.UnixListener
	gate     sync.RWMutex // write-locked while frozen
	frozen   bool         // guarded by mu
	done     chan struct{}
	running  sync.WaitGroup

	mu       sync.Mutex
	handlers map[string]Handler
	calls    []*Call
	client   *client
	dead     bool
}

// StartServer returns a listening server without handlers. The server stops when the test ends.
func StartServer(t testing.TB) *Server {
	t.Helper()
	s := NewUnstartedServer(t)
	s.Listen(t)
	return s
}

// NewUnstartedServer returns a server that is not listening yet, so that the test can configure it
// before Listen.
func NewUnstartedServer(t testing.TB) *Server {
	t.Helper()
	// The path of t.TempDir may be too long for a socket.
	dir, err := os.MkdirTemp("", "qmp")
	if err != nil {
		t.Fatalf("qmptest: %v", err)
	}
	s := &Server{
		Greeting: QEMU72Greeting,
		dir:      dir,
		path:     filepath.Join(dir, "qmp.sock"),
		done:     make(chan struct{}),
		handlers: make(map[string]Handler),
	}
	t.Cleanup(func() {
		s.Kill()
		_ = os.RemoveAll(dir)
	})
	return s
}

// Listen opens the socket.
func (s *Server) Listen(t testing.TB) {
	t.Helper()
	listener, err := net.ListenUnix("unix", &net.UnixAddr{Name: s.path, Net: "unix"})
	if err != nil {
		t.Fatalf("qmptest: %v", err)
	}
	s.listener = listener
	s.running.Go(s.accept)
}

// SocketPath returns the path of the socket.
func (s *Server) SocketPath() string { return s.path }

// Handle sets the handler for a command. A nil handler makes the command unknown.
func (s *Server) Handle(command string, h Handler) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.handlers[command] = h
}

// SetReply makes a command return value.
func (s *Server) SetReply(command string, value any) {
	s.Handle(command, func(*Call) (any, error) { return value, nil })
}

// Emit sends an event to the client, if there is one. data may be nil.
func (s *Server) Emit(event string, data any) {
	now := time.Now()
	message := map[string]any{
		"event":     event,
		"timestamp": map[string]int64{"seconds": now.Unix(), "microseconds": int64(now.Nanosecond() / 1000)},
	}
	if data != nil {
		message["data"] = data
	}
	s.SendRaw(mustEncode(message))
}

// SendRaw sends raw bytes to the client, if there is one.
func (s *Server) SendRaw(raw []byte) {
	s.mu.Lock()
	client := s.client
	s.mu.Unlock()
	if client != nil {
		s.gate.RLock()
		defer s.gate.RUnlock()
		client.write(raw)
	}
}

// Calls returns the calls of a command so far, or of all commands for "". It omits qmp_capabilities
// and commands that a frozen server has not processed.
func (s *Server) Calls(command string) []*Call {
	s.mu.Lock()
	defer s.mu.Unlock()
	var calls []*Call
	for _, call := range s.calls {
		if command == "" || call.Command == command {
			calls = append(calls, call)
		}
	}
	return calls
}

// Freeze stalls the server with its socket open, like a QEMU that received SIGSTOP. A running
// handler continues, but its reply is delayed.
func (s *Server) Freeze() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.frozen && !s.dead {
		s.mu.Unlock()
		s.gate.Lock()
		s.mu.Lock()
		s.frozen = true
	}
}

// Thaw undoes Freeze.
func (s *Server) Thaw() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.frozen {
		s.frozen = false
		s.gate.Unlock()
	}
}

// waitThawed blocks while the server is frozen.
func (s *Server) waitThawed() {
	s.gate.RLock()
	defer s.gate.RUnlock()
}

// Hangup disconnects the current client. The server then accepts the next one.
func (s *Server) Hangup() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.client != nil {
		_ = s.client.conn.Close()
	}
}

// Kill stops the server and leaves the socket file behind, as SIGKILL does for QEMU. It waits for
// handlers, so a handler must use Call.KillServer instead.
func (s *Server) Kill() {
	s.kill()
	s.running.Wait()
}

func (s *Server) kill() {
	s.Thaw()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dead {
		return
	}
	s.dead = true
	close(s.done)
	if s.listener != nil {
		s.listener.SetUnlinkOnClose(false)
		_ = s.listener.Close()
	}
	if s.client != nil {
		_ = s.client.conn.Close()
	}
}

// accept serves clients one at a time.
func (s *Server) accept() {
	for {
		conn, err := s.listener.AcceptUnix()
		if err != nil {
			return
		}
		c := newClient(s, conn)
		s.mu.Lock()
		dead := s.dead
		s.client = c
		s.mu.Unlock()
		if !dead {
			c.serve()
		}
		_ = conn.Close()
		s.mu.Lock()
		s.client = nil
		s.mu.Unlock()
	}
}

func mustEncode(v any) []byte {
	data, err := json.Marshal(v)
	if err != nil {
		panic("qmptest: cannot encode a scripted value as JSON: " + err.Error())
	}
	return append(data, '\r', '\n')
}
