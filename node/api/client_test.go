package api

import (
	"context"
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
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
