package witness

import (
	"fmt"

	"golang.org/x/sys/unix"

	"vmctl/ha"
	"vmctl/node/lease"
	"vmctl/node/transport/record"
	"vmctl/node/witness/porter"
	"vmctl/snapshot/wire"
	"vmctl/vm/guard"
)

// link is a node's lease connection. Only the event loop may access it. An idle link uses a few
// hundred bytes.
type link struct {
	fd      int
	cluster *cluster
	node    ha.NodeID
	in, out record.Keys
	from    lease.Decoder
	form    lease.Encoder

	sealed []byte // incomplete TLS record
	plain  []byte // incomplete frame, or frames waiting for the cluster's pending write
	unsent []byte

	counted int // buffered bytes included in loop.buffered
	heard   ha.Time
	frames  uint32 // received since the last sweep
	armed   uint32 // events registered with epoll
	closed  bool
}

// newLink takes over a connection from the porter, which performed its handshake.
func newLink(from porter.Link, c *cluster) *link {
	return &link{
		fd: from.FD, cluster: c, node: ha.NodeID(from.Node), in: from.In, out: from.Out, heard: ha.Time(guard.Now()),
		from: lease.NewDecoder(ha.NodeID(from.Node)),
	}
}

// buffered returns the number of bytes in the link's buffers.
func (l *link) held() int { return len(l.sealed) + len(l.plain) + len(l.unsent) }

// smallReadSize is the read size for a link with no buffered data, enough for a few heartbeats. It
// limits how much of a loop iteration one link can take.
const quick = 4 << 10

// receive reads from the socket, decrypts all complete records, and appends their contents to
// plain.
func (l *link) receive(scratch, plain []byte) ([]byte, error) {
	n := copy(scratch, l.sealed)
	most := len(scratch)
	if l.held() == 0 {
		most = quick
	}
	got, err := unix.Read(l.fd, scratch[n:most])
	switch {
	case err == unix.EAGAIN || err == unix.EINTR:
		return plain, nil
	case err != nil:
		return plain, fmt.Errorf("read: %w", err)
	case got == 0:
		return plain, record.ErrClosed
	}
	data := scratch[:n+got]
	for {
		size, err := record.Length(data)
		if err != nil {
			return plain, err
		}
		if size == 0 || size > len(data) {
			break
		}
		opened, err := l.in.Open(data[:size])
		if err != nil {
			return plain, err
		}
		if len(opened) == 0 {
			return plain, fmt.Errorf("an empty record: %w", record.ErrRecord)
		}
		plain = append(plain, opened...)
		data = data[size:]
	}
	l.sealed = keep(l.sealed, data)
	return plain, nil
}

// saveRemainder copies rest into dst. It returns nil if rest is empty, so that an idle link holds
// no buffers.
func keep(to, left []byte) []byte {
	if len(left) == 0 {
		return nil
	}
	return append(to[:0], left...)
}

// send encodes and encrypts a message, writes as much as the socket accepts, and buffers the rest.
// scratch is reused to avoid allocations.
func (l *link) send(m ha.Message, scratch *[]byte) error {
	kind, body, err := l.form.Frame(m)
	if err != nil {
		return err
	}
	frame, err := wire.AppendFrame((*scratch)[:0], maxFrame, kind, body)
	if err != nil {
		return err
	}
	sealed, err := l.out.Seal(frame, frame)
	if err != nil {
		return err
	}
	if cap(sealed) <= quick {
		*scratch = sealed
	}
	sealed = sealed[len(frame):]
	if l.unsent != nil {
		l.unsent = append(l.unsent, sealed...)
		return nil
	}
	return l.write(sealed)
}

func (l *link) write(data []byte) error {
	n, err := unix.Write(l.fd, data)
	switch {
	case err == unix.EAGAIN || err == unix.EINTR:
		n = 0
	case err != nil:
		return fmt.Errorf("write: %w", err)
	}
	l.unsent = keep(nil, data[n:])
	return nil
}
