package wire

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"math/big"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// countingConn counts writes, and fails them while broken is set.
type countingConn struct {
	net.Conn
	other  net.Conn // the far end
	writes atomic.Int32
	broken atomic.Bool
}

var errBroken = errors.New("broken")

func (c *countingConn) Write(p []byte) (int, error) {
	if c.broken.Load() {
		return 0, errBroken
	}
	c.writes.Add(1)
	return c.Conn.Write(p)
}

// unreadAtPeer returns the number of bytes in the far end's receive queue.
func (c *countingConn) unreadAtPeer(t *testing.T) (bytes int) {
	t.Helper()
	raw, err := c.other.(*net.TCPConn).SyscallConn()
	if err != nil {
		t.Fatal(err)
	}
	var failed error
	err = raw.Control(func(fd uintptr) { bytes, failed = unix.IoctlGetInt(int(fd), unix.SIOCINQ) })
	if err := errors.Join(err, failed); err != nil {
		t.Fatal(err)
	}
	return bytes
}

// tlsPair returns both ends of a TLS connection over CoalescingConns.
func tlsPair(t *testing.T) (near, far *Conn, below *countingConn) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	if err != nil {
		t.Fatal(err)
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	x, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	y, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	below = &countingConn{Conn: x, other: y}
	pair := tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
	client := tls.Client(NewCoalescingConn(below), &tls.Config{InsecureSkipVerify: true})
	server := tls.Server(NewCoalescingConn(y), &tls.Config{Certificates: []tls.Certificate{pair}})
	shaken := make(chan error, 1)
	go func() { shaken <- server.Handshake() }()
	if err := errors.Join(client.Handshake(), <-shaken); err != nil {
		t.Fatal(err)
	}
	near, far = NewConn(client, Options{}), NewConn(server, Options{})
	t.Cleanup(func() { near.Close(); far.Close() })
	return near, far, below
}

// TestCoalescing checks that a large frame over TLS takes few writes, that a small frame is sent
// immediately, and that both arrive.
func TestCoalescing(t *testing.T) {
	near, far, below := tlsPair(t)
	long := bytes.Repeat([]byte("what is to be sent"), 60_000)
	sent := make(chan error, 1)
	for n, body := range [][]byte{[]byte("short"), long, long, []byte("short")} {
		before := below.writes.Load()
		go func() { sent <- near.Send(40, body) }()
		kind, raw, err := far.Receive()
		if err = errors.Join(err, <-sent); err != nil {
			t.Fatal(err)
		}
		var got []byte
		if err := Decode(raw, &got); err != nil || kind != 40 || !bytes.Equal(got, body) {
			t.Errorf("frame %d: %d bytes of kind %d arrived, %v", n, len(got), kind, err)
		}
		if writes := below.writes.Load() - before; int(writes) > 1+len(body)/coalesceSize {
			t.Errorf("frame %d of %d bytes: %d writes", n, len(body), writes)
		}
	}
	if fresh := NewConn(tls.Client(NewCoalescingConn(below), &tls.Config{}), Options{}); fresh.coalescing != nil {
		t.Error("writes are coalesced before the handshake")
	}
	below.broken.Store(true)
	if err := near.Send(40, []byte("short")); !errors.Is(err, errBroken) {
		t.Errorf("Send with a failing write: got %v, want errBroken", err)
	}
}

// TestBufferedBelowTLS checks that Buffered reports frames that have arrived but not been received,
// even with TLS in between.
func TestBufferedBelowTLS(t *testing.T) {
	near, far, below := tlsPair(t)
	sent := make(chan error, 1)
	go func() {
		for range 3 {
			if err := near.Send(40, bytes.Repeat([]byte{7}, 3000)); err != nil {
				sent <- err
				return
			}
		}
		sent <- nil
	}()
	if err := <-sent; err != nil {
		t.Fatal(err)
	}
	for below.unreadAtPeer(t) < 3*3000 { // the kernel may still be delivering
		time.Sleep(time.Millisecond)
	}
	for left := 2; left >= 0; left-- {
		if _, _, err := far.Receive(); err != nil {
			t.Fatal(err)
		}
		if got := far.Buffered(); (got > 0) != (left > 0) {
			t.Errorf("%d bytes are read ahead, %d frames are left", got, left)
		}
	}
}
