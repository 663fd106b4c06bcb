package transport

import (
	"errors"
	"net"
	"strings"
	"testing"

	"vmctl/ha/wire"
)

// TestIdleConnectionsDoNotKeepThePeerOut checks that the peer can connect despite idle connections
// from many addresses or from its own.
func TestIdleConnectionsDoNotKeepThePeerOut(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"), "b")
	b, _, err := JoinCluster(t.Context(), a.addr, joinToken(a.id), JoinRequest{Node: "b"})
	if err != nil {
		t.Fatal(err)
	}
	for _, addresses := range []int{1, 40} {
		for i := range 2 * maxHandshakes {
			stranger := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(1+i%addresses))}}
			conn, err := stranger.DialContext(t.Context(), "tcp", a.addr)
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
		}
		conn, err := b.Dial(t.Context(), DialTarget{Name: "a", Addr: a.addr}, purposeEcho, "", wire.Options{})
		if err != nil {
			t.Fatalf("idle connections from %d addresses block the peer: %v", addresses, err)
		}
		conn.Close()
	}
}

// TestLargeJoinRequestIsNotRead checks that an oversized join request is dropped unread. The
// handler would otherwise quote its contents in the rejection and in an event.
func TestLargeJoinRequestIsNotRead(t *testing.T) {
	a := startNode(t, newTestIdentity(t, "a"), "b")
	_, _, err := JoinCluster(t.Context(), a.addr, joinToken(a.id), JoinRequest{Node: "b", Addr: strings.Repeat("x", 1<<20)})
	if err == nil || errors.Is(err, wire.ErrRefused) {
		t.Errorf("got %.100v, want a closed connection", err)
	}
}
