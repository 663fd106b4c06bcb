package wire

import (
	"bufio"
	"net"
	"sync"
)

// CoalescingConn is a buffering layer below TLS. TLS reads and writes one record of at most 16 KiB
// at a time; CoalescingConn merges the records of a large frame into few system calls. Writes are
// buffered only during a Send, and pass straight through otherwise.
type Gathering struct {
	net.Conn
	in   *bufio.Reader
	head [recordHeader]byte // header of the record being read
	got  int                // bytes of head read so far
	left int                // unread bytes of the record's body

	mu   sync.Mutex
	held bool
	out  []byte
}

// coalesceSize is the size of the read buffer, and the size at which buffered writes are flushed.
const gatherSize = 64 << 10

// NewCoalescingConn returns a CoalescingConn that takes ownership of raw.
func Gather(raw net.Conn) *Gathering {
	raw = New(raw)
	return &Gathering{Conn: raw, in: bufio.NewReaderSize(raw, gatherSize)}
}

// tlsRecordHeaderSize is the length of a TLS record header, whose last two bytes hold the length of
// the body.
const recordHeader = 5

// Read never reads past the end of a TLS record. TLS does not expose bytes that it has received
// beyond a record, so all read-ahead must stay here, where Conn.Buffered can count it.
func (g *Gathering) Read(p []byte) (int, error) {
	if g.left > 0 {
		n, err := g.in.Read(p[:min(len(p), g.left)])
		g.left -= n
		return n, err
	}
	n, err := g.in.Read(p[:min(len(p), recordHeader-g.got)])
	g.got += copy(g.head[g.got:], p[:n])
	if g.got == recordHeader {
		g.left, g.got = int(g.head[3])<<8|int(g.head[4]), 0
	}
	return n, err
}

func (g *Gathering) Write(p []byte) (int, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.held {
		return g.Conn.Write(p)
	}
	g.out = append(g.out, p...)
	if len(g.out) >= gatherSize {
		return len(p), g.flush()
	}
	return len(p), nil
}

func (g *Gathering) flush() error {
	_, err := g.Conn.Write(g.out)
	g.out = g.out[:0]
	return err
}

// cork buffers writes until uncork is called.
func (g *Gathering) hold() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.held = true
}

func (g *Gathering) release() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.held = false
	return g.flush()
}
