package api

import (
	"context"
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/availability"
)

// TestCallsShareAConnection checks that the client reuses its connection, even after a long
// response. Callers that wait for a guest poll frequently.
func TestCallsShareAConnection(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(VM{Name: "web", Reason: strings.Repeat("x", 8000)})
	}))
	defer server.Close()
	dials := 0
	client := NewRemoteClient("b", &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		dials++
		var d net.Dialer
		return d.DialContext(ctx, "tcp", server.Listener.Addr().String())
	}})
	for range 5 {
		if v, err := client.VM(t.Context(), "web"); err != nil || v.Name != "web" {
			t.Fatalf("%+v, %v", v, err)
		}
	}
	if dials != 1 {
		t.Errorf("%d connections for 5 calls", dials)
	}
	client.Close()
	if _, err := client.VM(t.Context(), "web"); err != nil || dials != 2 {
		t.Errorf("after the connection was closed: %v, %d connections", err, dials)
	}
}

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

func TestUnknownCallSaysThatTheAgentIsOlder(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(http.StatusNotFound)
		_ = json.NewEncoder(w).Encode(map[string]*Error{"error": Errorf(NotFound, "in any words")}) // 0.5.0 gives no hint
	}))
	defer server.Close()
	client := NewClientWithDialer("agent", func(ctx context.Context, _ string) (net.Conn, error) {
		var d net.Dialer
		return d.DialContext(ctx, "tcp", server.Listener.Addr().String())
	})

	_, err := client.Report(t.Context(), availability.Query{})
	if hint := AsError(err).Hint; !strings.Contains(hint, "older") || !strings.Contains(hint, "Upgrade") {
		t.Errorf("%v has the hint %q", err, hint)
	}
}
