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
	decoder lease.Decoder
	encoder lease.Encoder

	ciphertext []byte // incomplete TLS record
	plaintext  []byte // incomplete frame, or frames waiting for the cluster's pending write
	unsent     []byte

	accounted   int // buffered bytes included in loop.buffered
	lastSeen    ha.Time
	frames      uint32 // received since the last sweep
	epollEvents uint32 // events registered with epoll
	closed      bool
}

// newLink takes over a connection from the porter, which performed its handshake.
func newLink(accepted porter.Link, c *cluster) *link {
	return &link{
		fd: accepted.FD, cluster: c, node: ha.NodeID(accepted.Node), in: accepted.In, out: accepted.Out, lastSeen: ha.Time(guard.Now()),
		decoder: lease.NewDecoder(ha.NodeID(accepted.Node)),
	}
}

// buffered returns the number of bytes in the link's buffers.
func (l *link) buffered() int { return len(l.ciphertext) + len(l.plaintext) + len(l.unsent) }

// smallReadSize is the read size for a link with no buffered data, enough for a few heartbeats. It
// limits how much of a loop iteration one link can take.
const smallReadSize = 4 << 10

// receive reads from the socket, decrypts all complete records, and appends their contents to
// plain.
func (l *link) receive(scratch, plain []byte) ([]byte, error) {
	n := copy(scratch, l.ciphertext)
	limit := len(scratch)
	if l.buffered() == 0 {
		limit = smallReadSize
	}
	got, err := unix.Read(l.fd, scratch[n:limit])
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
		decrypted, err := l.in.Open(data[:size])
		if err != nil {
			return plain, err
		}
		if len(decrypted) == 0 {
			return plain, fmt.Errorf("an empty record: %w", record.ErrRecord)
		}
		plain = append(plain, decrypted...)
		data = data[size:]
	}
	l.ciphertext = saveRemainder(l.ciphertext, data)
	return plain, nil
}

// saveRemainder copies rest into dst. It returns nil if rest is empty, so that an idle link holds
// no buffers.
func saveRemainder(dst, rest []byte) []byte {
	if len(rest) == 0 {
		return nil
	}
	return append(dst[:0], rest...)
}

// send encodes and encrypts a message, writes as much as the socket accepts, and buffers the rest.
// scratch is reused to avoid allocations.
func (l *link) send(m ha.Message, scratch *[]byte) error {
	kind, body, err := l.encoder.Frame(m)
	if err != nil {
		return err
	}
	frame, err := wire.AppendFrame((*scratch)[:0], maxFrame, kind, body)
	if err != nil {
		return err
	}
	encrypted, err := l.out.Seal(frame, frame)
	if err != nil {
		return err
	}
	if cap(encrypted) <= smallReadSize {
		*scratch = encrypted
	}
	encrypted = encrypted[len(frame):]
	if l.unsent != nil {
		l.unsent = append(l.unsent, encrypted...)
		return nil
	}
	return l.write(encrypted)
}

func (l *link) write(data []byte) error {
	n, err := unix.Write(l.fd, data)
	switch {
	case err == unix.EAGAIN || err == unix.EINTR:
		n = 0
	case err != nil:
		return fmt.Errorf("write: %w", err)
	}
	l.unsent = saveRemainder(nil, data[n:])
	return nil
}
