package nbd

import (
	"context"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"testing"
)

// memDevice is an in-memory Device that counts its requests.
type memDevice struct {
	mu         sync.Mutex
	bytes      []byte
	flushes    int
	trims      int
	zeroes     int
	fail       error
	gate       chan struct{} // if set, each write waits for one token
	atGate     int           // writes that started to wait for a token from gate
	passedGate int           // writes that got a token from gate
	overlapped bool          // two writes waited for a token at once
}

func (m *memDevice) Size() int64 { return int64(len(m.bytes)) }

func (m *memDevice) ReadAt(p []byte, off int64) (int, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return copy(p, m.bytes[off:]), m.fail
}

func (m *memDevice) WriteAt(p []byte, off int64) (int, error) {
	if m.gate != nil {
		m.mu.Lock()
		m.overlapped = m.overlapped || m.atGate > m.passedGate
		m.atGate++
		m.mu.Unlock()
		<-m.gate
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.passedGate++
	return copy(m.bytes[off:], p), m.fail
}

func (m *memDevice) Discard(off, length int64, zero bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !zero {
		m.trims++
		return m.fail
	}
	m.zeroes++
	clear(m.bytes[off : off+length])
	return m.fail
}

func (m *memDevice) Flush() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.flushes++
	return m.fail
}

// locked calls check with the device's mutex held.
func (m *memDevice) locked(check func() bool) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return check()
}

func discardLogger() *slog.Logger { return slog.New(slog.DiscardHandler) }

// serve serves the exports on a Unix socket until the test ends, and returns the socket's path.
func serve(t testing.TB, exports map[string]Export) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- NewServer(exports, discardLogger()).Serve(ctx, listener) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("Serve: %v", err)
		}
	})
	return path
}

// pattern returns test data that varies with the offset.
func pattern(size int, seed byte) []byte {
	p := make([]byte, size)
	for i := range p {
		p[i] = byte(i)*7 + byte(i>>8)*13 + byte(i>>16) + seed
	}
	return p
}

// session returns a raw connection to the server, after the greeting.
func session(t *testing.T, path string) net.Conn {
	t.Helper()
	conn, err := net.Dial("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	if _, err := io.ReadFull(conn, make([]byte, 18)); err != nil {
		t.Fatal(err)
	}
	if _, err := conn.Write([]byte{0, 0, 0, flagFixedNewstyle | flagNoZeroes}); err != nil {
		t.Fatal(err)
	}
	return conn
}
