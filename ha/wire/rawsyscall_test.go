package wire

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// socketPairs returns a connected pair of TCP sockets and of Unix sockets.
func socketPairs(t *testing.T) map[string][2]net.Conn {
	t.Helper()
	all := map[string][2]net.Conn{}
	for network, address := range map[string]string{"tcp": "127.0.0.1:0", "unix": filepath.Join(t.TempDir(), "s")} {
		listener, err := net.Listen(network, address)
		if err != nil {
			t.Fatal(err)
		}
		defer listener.Close()
		near, err := net.Dial(network, listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		far, err := listener.Accept()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { near.Close(); far.Close() })
		all[network] = [2]net.Conn{WithRawSyscalls(near), WithRawSyscalls(far)}
	}
	return all
}

// TestBytesArriveInOrder sends far more than the socket buffers hold, in both directions at once.
func TestBytesArriveInOrder(t *testing.T) {
	for network, pair := range socketPairs(t) {
		t.Run(network, func(t *testing.T) {
			sent := make([]byte, 9<<20+3)
			_, _ = rand.NewChaCha8([32]byte{1}).Read(sent)
			failed := make(chan error, 4)
			for i, conn := range pair {
				go func() {
					n, err := conn.Write(sent[i:])
					if err == nil && n != len(sent)-i {
						err = io.ErrShortWrite
					}
					failed <- err
				}()
				go func() {
					got := make([]byte, len(sent)-(1-i))
					_, err := io.ReadFull(conn, got)
					if err == nil && !bytes.Equal(got, sent[1-i:]) {
						err = errors.New("other bytes arrived")
					}
					failed <- err
				}()
			}
			for range 4 {
				if err := <-failed; err != nil {
					t.Fatal(err)
				}
			}
			if err := pair[0].Close(); err != nil {
				t.Fatal(err)
			}
			if n, err := pair[1].Read(make([]byte, 1)); n != 0 || err != io.EOF {
				t.Errorf("read after the peer closed: %d, %v; want EOF", n, err)
			}
		})
	}
}

func TestDeadlinesAndCloseUnblock(t *testing.T) {
	for network, pair := range socketPairs(t) {
		t.Run(network, func(t *testing.T) {
			conn := pair[0]
			if err := conn.SetDeadline(time.Now().Add(20 * time.Millisecond)); err != nil {
				t.Fatal(err)
			}
			if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("read: %v", err)
			}
			n := 0
			for timeout := 50 * time.Millisecond; n == 0 && timeout < time.Minute; timeout *= 2 { // the deadline may pass before the first byte
				if err := conn.SetDeadline(time.Now().Add(timeout)); err != nil {
					t.Fatal(err)
				}
				var err error
				if n, err = conn.Write(make([]byte, 64<<20)); !errors.Is(err, os.ErrDeadlineExceeded) {
					t.Errorf("write: %d, %v", n, err)
				}
			}
			if n == 0 {
				t.Error("nothing was written although the socket buffer had space")
			}
			if err := conn.SetDeadline(time.Time{}); err != nil {
				t.Fatal(err)
			}
			ended := make(chan error, 2)
			go func() { _, err := conn.Read(make([]byte, 1)); ended <- err }()
			go func() { _, err := conn.Write(make([]byte, 64<<20)); ended <- err }()
			time.AfterFunc(10*time.Millisecond, func() { conn.Close() })
			for range 2 {
				if err := <-ended; !errors.Is(err, net.ErrClosed) {
					t.Errorf("closed while blocked: got %v, want net.ErrClosed", err)
				}
			}
		})
	}
}

// TestWriteToClosedPeer checks that writing to a closed connection returns an error rather than
// killing the process with SIGPIPE.
func TestWriteToClosedPeer(t *testing.T) {
	for network, pair := range socketPairs(t) {
		t.Run(network, func(t *testing.T) {
			if err := pair[1].Close(); err != nil {
				t.Fatal(err)
			}
			for range 100 {
				if _, err := pair[0].Write(make([]byte, 1<<20)); err != nil {
					return
				}
			}
			t.Error("writes to a closed peer never failed")
		})
	}
}

func TestConnWithoutDescriptorIsNotWrapped(t *testing.T) {
	near, far := net.Pipe()
	defer near.Close()
	defer far.Close()
	if WithRawSyscalls(near) != near {
		t.Error("a connection without a descriptor was wrapped")
	}
}
