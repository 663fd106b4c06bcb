package api

import (
	"net"
	"path/filepath"
	"testing"
	"time"
)

// TestStuckAgent checks that a call fails if the agent accepts connections but never responds, and
// succeeds if the agent is slow but answers pings.
func TestStuckAgent(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	listener, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	c := newTestClient(t, socket)
	c.pingInterval = 20 * time.Millisecond
	if _, err := c.VMs(t.Context()); asErrorOrZero(err).Code != Unreachable {
		t.Errorf("a stopped agent: %v", err)
	}
	if _, err := c.Create(t.Context(), []byte("{}")); asErrorOrZero(err).Code != Unreachable {
		t.Errorf("a stopped agent: %v", err)
	}

	f := &fakeBackend{block: make(chan struct{})}
	c = newTestClient(t, serve(t, f))
	c.pingInterval = 200 * time.Millisecond
	time.AfterFunc(5*c.pingInterval, func() { close(f.block) })
	if _, err := c.Act(t.Context(), "web", Stop, 0); err != nil {
		t.Errorf("a slow agent: %v", err)
	}
}
