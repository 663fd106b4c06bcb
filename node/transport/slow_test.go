package transport

import (
	"errors"
	"net"
	"testing"
	"time"

	"vmctl/ha/wire"
)

// startSlowProxy starts a proxy to addr that delays all data by delay, and returns the proxy's
// address.
func startSlowProxy(t *testing.T, addr string, delay time.Duration) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	pass := func(to, from net.Conn) {
		defer to.Close()
		for buffer := make([]byte, 64<<10); ; {
			n, err := from.Read(buffer)
			time.Sleep(delay)
			if n > 0 {
				_, _ = to.Write(buffer[:n])
			}
			if err != nil {
				return
			}
		}
	}
	go func() {
		for {
			in, err := listener.Accept()
			if err != nil {
				return
			}
			out, err := net.Dial("tcp", addr)
			if err != nil {
				in.Close()
				return
			}
			go pass(out, in)
			go pass(in, out)
		}
	}()
	return listener.Addr().String()
}

// TestJoinOverSlowLink checks that a join succeeds over a link that is too slow for ordinary
// connections between nodes. Those have a short timeout, because they must be up before a lease
// expires.
func TestJoinOverSlowLink(t *testing.T) {
	t.Parallel()
	a := startNode(t, newTestIdentity(t, "a"), "b")
	addr := startSlowProxy(t, a.addr, dialTimeout/2+dialTimeout/10)
	id, _, err := JoinCluster(t.Context(), addr, joinToken(a.id), JoinRequest{Node: "b", Addr: "10.0.0.2:7440"})
	if err != nil {
		t.Fatal(err)
	}
	conn, err := id.Dial(t.Context(), DialTarget{Name: "a", Addr: addr}, purposeEcho, "", wire.Options{})
	if !errors.Is(err, ErrUnreachable) {
		t.Errorf("a latency-critical link did not time out: got %v, want ErrUnreachable", err)
	}
	if err == nil {
		_ = conn.Close()
	}
}
