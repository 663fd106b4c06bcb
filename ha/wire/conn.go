package wire

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	"github.com/vmihailenco/msgpack/v5"
)

// FrameKind identifies the type of a frame's body. Kinds 0 to 15 are reserved for this package. Each
// protocol numbers its own kinds from 16, because a connection carries only one protocol.
type FrameKind uint8

// defaultMaxFrame is the default frame size limit in bytes. It leaves room for a 1 MiB disk write,
// or 1 MiB of memory pages, plus the message header.
const defaultMaxFrame = 4 << 20

const headerSize = 4

// Framing errors. On the receiving side they end the connection.
var (
	errFrameTooLarge = errors.New("frame is larger than the limit")
	ErrMalformed     = errors.New("malformed frame")
)

// BeforeSend is nil in vmctl. The crash sweep's agents set it before they start, and see each frame's body,
// and the bytes of each write to an unframed connection.
var BeforeSend func(conn net.Conn, message any)

// Options configures a connection. The zero value has the default frame size limit and no timeouts.
type Options struct {
	MaxFrame       int           // bytes; 0 means defaultMaxFrame
	ReadBufferSize int           // read buffer size; 0 means 64 KiB, which suits bulk data
	WriteTimeout   time.Duration // a Send that takes longer fails; 0 means none
	ReadTimeout    time.Duration // a Receive that waits longer fails; 0 means none
}

// Conn carries frames over a byte stream. Send may be called from many goroutines, Receive from
// only one. After an error the connection is unusable and should be closed.
type Conn struct {
	// Progress is set with the handshake, if a gate has admitted the other end.
	Progress Progress

	raw     net.Conn
	opts    Options
	version int // negotiated by the handshake; 0 before it

	coalescing *CoalescingConn // the connection below TLS, or nil
	share      LinkShare       // may be nil
	releases   []func() bool   // undo CloseWhenDone

	writeMu sync.Mutex
	out     bytes.Buffer
	encoder *msgpack.Encoder

	in    *bufio.Reader
	buf   []byte
	maxIn int // lower frame size limit for Receive, set by LimitReceivedFrameSize; 0 if none
}

// NewConn returns a Conn that takes ownership of raw.
func NewConn(raw net.Conn, opts Options) *Conn {
	if opts.MaxFrame <= 0 {
		opts.MaxFrame = defaultMaxFrame
	}
	if opts.ReadBufferSize <= 0 {
		opts.ReadBufferSize = 64 << 10
	}
	c := &Conn{raw: raw, opts: opts, in: bufio.NewReaderSize(raw, opts.ReadBufferSize)}
	// Merge writes only once the TLS handshake is complete, because its messages must not be
	// delayed.
	if secure, ok := raw.(*tls.Conn); ok && secure.ConnectionState().HandshakeComplete {
		c.coalescing, _ = secure.NetConn().(*CoalescingConn)
	}
	c.encoder = msgpack.NewEncoder(&c.out)
	c.encoder.UseCompactInts(true)
	return c
}

// Version returns the negotiated wire version, or 0 before the handshake.
func (c *Conn) Version() int { return c.version }

// Send writes one frame and returns once the kernel has accepted it. A frame over the limit is
// rejected, and the connection remains usable.
func (c *Conn) Send(kind FrameKind, body any) error {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	if BeforeSend != nil {
		BeforeSend(c.raw, body)
	}
	c.out.Reset()
	c.out.Write(make([]byte, headerSize))
	if err := c.encoder.EncodeUint(uint64(kind)); err != nil {
		return fmt.Errorf("encode frame kind %d: %w", kind, err)
	}
	if err := c.encoder.Encode(body); err != nil {
		return fmt.Errorf("encode frame of kind %d: %w", kind, err)
	}
	size := c.out.Len() - headerSize
	if size > c.opts.MaxFrame {
		return fmt.Errorf("send frame of kind %d, %d bytes (limit %d): %w", kind, size, c.opts.MaxFrame, errFrameTooLarge)
	}
	binary.BigEndian.PutUint32(c.out.Bytes(), uint32(size))
	if c.opts.WriteTimeout > 0 {
		if err := c.raw.SetWriteDeadline(time.Now().Add(c.opts.WriteTimeout)); err != nil {
			return fmt.Errorf("send frame of kind %d: %w", kind, err)
		}
	}
	if c.coalescing != nil {
		c.coalescing.cork()
	}
	_, err := c.raw.Write(c.out.Bytes())
	if c.coalescing != nil {
		err = errors.Join(err, c.coalescing.uncork())
	}
	if err != nil {
		return fmt.Errorf("send frame of kind %d: %w", kind, err)
	}
	return nil
}

// Receive waits for one frame. The body is the raw msgpack value for Decode, and is valid until the
// next Receive. io.EOF means that the peer closed the connection between two frames.
func (c *Conn) Receive() (kind FrameKind, body []byte, _ error) {
	if c.opts.ReadTimeout > 0 {
		if err := c.raw.SetReadDeadline(time.Now().Add(c.opts.ReadTimeout)); err != nil {
			return 0, nil, fmt.Errorf("receive frame: %w", err)
		}
	}
	payload, err := readFrame(c.in, cmp.Or(c.maxIn, c.opts.MaxFrame), &c.buf)
	if err != nil {
		return 0, nil, err
	}
	return splitFrame(payload)
}

// LimitReceivedFrameSize lowers the frame size limit of Receive, for use while the sender is not
// yet authenticated. A limit of 0 restores Options.MaxFrame. Only the receiving goroutine may call
// it.
func (c *Conn) LimitReceivedFrameSize(maxFrameBytes int) {
	c.maxIn = min(maxFrameBytes, c.opts.MaxFrame)
}

// Buffered returns the number of bytes that have been read ahead. If it is 0, the next Receive has
// to wait for the network. Only the receiving goroutine may call it.
func (c *Conn) Buffered() int {
	n := c.in.Buffered()
	if c.coalescing != nil {
		n += c.coalescing.in.Buffered()
	}
	return n
}

// readFrame reads one length-prefixed payload into *buf. The buffer grows in steps as bytes arrive,
// so a length alone cannot cause a large allocation.
func readFrame(in io.Reader, limit int, buf *[]byte) ([]byte, error) {
	var header [headerSize]byte
	if _, err := io.ReadFull(in, header[:]); err != nil {
		if errors.Is(err, io.ErrUnexpectedEOF) {
			return nil, fmt.Errorf("receive frame: truncated header: %w", ErrMalformed)
		}
		return nil, err
	}
	size := int(binary.BigEndian.Uint32(header[:]))
	if size > limit {
		return nil, fmt.Errorf("receive frame of %d bytes (limit %d): %w", size, limit, errFrameTooLarge)
	}
	const step = 256 << 10
	got := 0
	for got < size {
		want := min(size, got+step)
		if cap(*buf) < want {
			grown := make([]byte, max(want, min(size, 2*cap(*buf))))
			copy(grown, (*buf)[:got])
			*buf = grown
		}
		*buf = (*buf)[:cap(*buf)]
		n, err := io.ReadFull(in, (*buf)[got:want])
		got += n
		if err == io.EOF { // callers take io.EOF for a connection that was closed between two frames
			err = io.ErrUnexpectedEOF
		}
		if err != nil {
			return nil, fmt.Errorf("receive frame: %d of %d bytes: %w (%w)", got, size, ErrMalformed, err)
		}
	}
	return (*buf)[:size], nil
}

// splitFrame splits a payload into its kind and body, and fails if the body is missing.
func splitFrame(payload []byte) (FrameKind, []byte, error) {
	if len(payload) > 1 && payload[0] < 0x80 { // a msgpack positive fixint
		return FrameKind(payload[0]), payload[1:], nil
	}
	reader := bytes.NewReader(payload)
	decoder := msgpack.NewDecoder(reader)
	kind, err := decoder.DecodeUint8()
	if err != nil {
		return 0, nil, fmt.Errorf("read frame kind: %w (%w)", ErrMalformed, err)
	}
	body := payload[len(payload)-reader.Len():]
	if len(body) == 0 {
		return 0, nil, fmt.Errorf("frame of kind %d has no body: %w", kind, ErrMalformed)
	}
	return FrameKind(kind), body, nil
}

// Decode decodes a frame's body into v. Unknown fields are ignored, so that a newer node may add
// fields. Trailing bytes are an error.
func Decode(body []byte, v any) (err error) {
	// The input comes from another host, and the msgpack decoder panics on some input, such as nil
	// for a time.
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("decode %T: %w (%v)", v, ErrMalformed, p)
		}
	}()
	if err := checkShape(body); err != nil {
		return fmt.Errorf("decode %T: %w", v, err)
	}
	reader := bytes.NewReader(body)
	decoder := msgpack.GetDecoder()
	decoder.Reset(reader)
	err = decoder.Decode(v)
	msgpack.PutDecoder(decoder) // not deferred: a decoder that panicked must not be reused
	if err != nil {
		return fmt.Errorf("decode %T: %w (%w)", v, ErrMalformed, err)
	}
	if reader.Len() != 0 {
		return fmt.Errorf("decode %T: %d trailing bytes: %w", v, reader.Len(), ErrMalformed)
	}
	return nil
}

// Encode encodes v as a frame body.
func Encode(v any) ([]byte, error) { return appendValue(nil, v) }

func appendValue(dst []byte, v any) ([]byte, error) {
	out := bytes.NewBuffer(dst)
	encoder := msgpack.GetEncoder()
	defer msgpack.PutEncoder(encoder)
	encoder.Reset(out)
	encoder.UseCompactInts(true)
	if err := encoder.Encode(v); err != nil {
		return nil, fmt.Errorf("encode %T: %w", v, err)
	}
	return out.Bytes(), nil
}

// Close closes the connection and immediately unblocks Send and Receive. It skips TLS's
// close_notify alert, which would block on a peer that does not read. The alert is not needed,
// because the protocols on top of Conn detect a truncated stream themselves.
func (c *Conn) Close() error {
	for _, release := range c.releases {
		release()
	}
	return c.closeSocket()
}

// CloseWhenDone closes the connection when ctx is done. It must be called before the connection is shared.
func (c *Conn) CloseWhenDone(ctx context.Context) {
	c.releases = append(c.releases, context.AfterFunc(ctx, func() { c.closeSocket() }))
}

// PeerCertificates returns the chain that the other end has presented, if the connection uses TLS.
func (c *Conn) PeerCertificates() []*x509.Certificate {
	if secure, ok := c.raw.(interface{ ConnectionState() tls.ConnectionState }); ok {
		return secure.ConnectionState().PeerCertificates
	}
	return nil
}

func (c *Conn) closeSocket() error {
	if secure, ok := c.raw.(*tls.Conn); ok {
		return secure.NetConn().Close()
	}
	return c.raw.Close()
}

// RemoteAddr returns the peer's address.
func (c *Conn) RemoteAddr() net.Addr { return c.raw.RemoteAddr() }

// LocalAddr returns the address of this end.
func (c *Conn) LocalAddr() net.Addr { return c.raw.LocalAddr() }

// UnframedConn returns the underlying byte stream, including any bytes read ahead, for a protocol
// that continues without frames (HTTP between agents). Afterwards, no method of c but Close may be
// called.
func (c *Conn) UnframedConn() net.Conn {
	_ = c.raw.SetDeadline(time.Time{})
	return &unframed{Conn: c.raw, in: c.in, framed: c}
}

type unframed struct {
	net.Conn
	in     *bufio.Reader
	framed *Conn
}

func (u *unframed) Close() error {
	defer u.framed.Close()
	return u.Conn.Close()
}

func (u *unframed) Read(p []byte) (int, error) { return u.in.Read(p) }

func (u *unframed) Write(p []byte) (int, error) {
	if BeforeSend != nil {
		BeforeSend(u.Conn, p)
	}
	return u.Conn.Write(p)
}

// Timeouts returns the timeouts of Receive and Send.
func (c *Conn) Timeouts() (read, write time.Duration) {
	return c.opts.ReadTimeout, c.opts.WriteTimeout
}

// SetTimeouts changes the timeouts. It must not be called during a Send or Receive.
func (c *Conn) SetTimeouts(read, write time.Duration) {
	c.opts.ReadTimeout, c.opts.WriteTimeout = read, write
	_ = c.raw.SetDeadline(time.Time{})
}

// AppendFrame appends a frame to dst, for callers that write to the connection themselves.
func AppendFrame(dst []byte, maxFrameBytes int, kind FrameKind, body any) ([]byte, error) {
	start := len(dst)
	framed, err := appendValue(append(dst, make([]byte, headerSize)...), uint8(kind))
	if err == nil {
		framed, err = appendValue(framed, body)
	}
	if err != nil {
		return dst, err
	}
	size := len(framed) - start - headerSize
	if size > maxFrameBytes {
		return dst, fmt.Errorf("encode frame of kind %d, %d bytes (limit %d): %w", kind, size, maxFrameBytes, errFrameTooLarge)
	}
	binary.BigEndian.PutUint32(framed[start:], uint32(size))
	return framed, nil
}

// CutFrame parses the frame at the start of data and returns its total size, its kind and its body,
// which aliases data. size is 0 if data does not yet hold the whole frame.
func CutFrame(data []byte, maxFrameBytes int) (size int, kind FrameKind, body []byte, err error) {
	if len(data) < headerSize {
		return 0, 0, nil, nil
	}
	size = int(binary.BigEndian.Uint32(data))
	if size > maxFrameBytes {
		return 0, 0, nil, fmt.Errorf("receive frame of %d bytes (limit %d): %w", size, maxFrameBytes, errFrameTooLarge)
	}
	size += headerSize
	if len(data) < size {
		return 0, 0, nil, nil
	}
	kind, body, err = splitFrame(data[headerSize:size])
	return size, kind, body, err
}
