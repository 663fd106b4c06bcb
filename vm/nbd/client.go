package nbd

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"syscall"
	"time"
)

// Client reads and trims an NBD export. It is safe for concurrent use.
type Client struct {
	conn        net.Conn
	size        int64
	flags       uint16
	structured  bool
	metaContext string // metadata context that BlockStatus queries
	metaID      uint32 // the server's ID for metaContext
	hasMeta     bool

	writeMu sync.Mutex // serializes requests on conn

	mu      sync.Mutex
	next    uint64
	pending map[uint64]*call
	err     error
	done    chan struct{}
}

// call is a request that awaits its reply. The receive goroutine owns buf until it sends on result.
type call struct {
	off     int64
	buf     []byte
	filled  uint64 // bytes of buf that the chunks of a structured reply have covered
	extents []Extent
	err     error
	result  chan error
}

// Extent is a run of bytes with the same block status.
type Extent struct {
	Length int64
	Zero   bool // reads as zeroes, is clean in the dirty bitmap, or needs no backing file
}

// Dial connects to the named NBD export on a Unix socket. ctx applies only to the handshake. The
// export's size is read once, during the handshake.
func Dial(ctx context.Context, socketPath, exportName string) (*Client, error) {
	return dial(ctx, socketPath, exportName, baseAllocation)
}

// Connect is like Dial on an open connection. The caller closes conn after an error.
func Connect(ctx context.Context, conn net.Conn, exportName string) (*Client, error) {
	return newClient(ctx, conn, exportName, baseAllocation)
}

// DialWithDirtyBitmap is like Dial for a QEMU export with the named dirty bitmap. BlockStatus then
// reports clean ranges as Zero.
func DialWithDirtyBitmap(ctx context.Context, socketPath, exportName, bitmapName string) (*Client, error) {
	c, err := dial(ctx, socketPath, exportName, "qemu:dirty-bitmap:"+bitmapName)
	if err == nil && !c.hasMeta {
		err = errors.Join(fmt.Errorf("nbd export %q has no bitmap %q: %w", exportName, bitmapName, ErrNotSupported), c.Close())
	}
	return c, err
}

// baseAllocation is the metadata context that reports which ranges read as zeroes.
const baseAllocation = "base:allocation"

func dial(ctx context.Context, socketPath, exportName, metaContext string) (*Client, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, "unix", socketPath)
	if err != nil {
		return nil, fmt.Errorf("connect to nbd export %q: %w", exportName, err)
	}
	c, err := newClient(ctx, conn, exportName, metaContext)
	if err != nil {
		conn.Close()
		return nil, fmt.Errorf("connect to nbd export %q on %s: %w", exportName, socketPath, err)
	}
	return c, nil
}

func newClient(ctx context.Context, conn net.Conn, exportName, metaContext string) (*Client, error) {
	deadline := time.Now().Add(handshakeTimeout)
	if d, ok := ctx.Deadline(); ok && d.Before(deadline) {
		deadline = d
	}
	if err := conn.SetDeadline(deadline); err != nil {
		return nil, err
	}
	stop := context.AfterFunc(ctx, func() { conn.Close() })
	defer stop()
	c := &Client{conn: conn, metaContext: metaContext, pending: map[uint64]*call{}, done: make(chan struct{})}
	if err := c.negotiate(exportName); err != nil {
		return nil, err
	}
	if err := conn.SetDeadline(time.Time{}); err != nil {
		return nil, err
	}
	go c.receive()
	return c, nil
}

// Size returns the size of the export in bytes.
func (c *Client) Size() int64 { return c.size }

// Close sends NBD_CMD_DISC and closes the connection. Calls in flight fail with errClosed. Close
// returns after the receive goroutine has exited.
func (c *Client) Close() error {
	c.writeMu.Lock()
	_ = c.conn.SetWriteDeadline(time.Now().Add(100 * time.Millisecond))
	_, _ = c.conn.Write(request{kind: cmdDisc}.append(nil))
	c.writeMu.Unlock()
	err := c.conn.Close()
	<-c.done
	if errors.Is(err, net.ErrClosed) { // the server hung up first, and receive has closed the connection
		return nil
	}
	return err
}

// ReadAt fills p from offset off. Holes are not transferred if the server supports structured
// replies. Reads longer than maxRequest are split.
func (c *Client) ReadAt(p []byte, off int64) (int, error) {
	read := 0
	for read < len(p) {
		part := p[read:min(len(p), read+maxRequest)]
		r := request{kind: cmdRead, offset: uint64(off) + uint64(read), length: uint32(len(part))}
		if _, err := c.do(r, &call{off: off + int64(read), buf: part}); err != nil {
			return read, fmt.Errorf("nbd read of %d bytes at %d: %w", len(part), off, err)
		}
		read += len(part)
	}
	return read, nil
}

// Flush makes the export's writes durable. An error of the server's storage wraps a syscall.Errno.
func (c *Client) Flush() error {
	_, err := c.do(request{kind: cmdFlush}, &call{})
	return err
}

// BlockStatus returns the block status of [off, off+length). length must be below 4 GiB. The result
// may cover less than the requested range, but is never empty. BlockStatus fails with
// ErrNotSupported if the server lacks the metadata context.
func (c *Client) BlockStatus(off, length int64) ([]Extent, error) {
	if !c.hasMeta {
		return nil, fmt.Errorf("nbd block status: %w", ErrNotSupported)
	}
	r := request{kind: cmdBlockStatus, offset: uint64(off), length: uint32(length)}
	done, err := c.do(r, &call{off: off})
	if err != nil {
		return nil, fmt.Errorf("nbd block status of %d bytes at %d: %w", length, off, err)
	}
	if len(done.extents) == 0 {
		return nil, fmt.Errorf("nbd block status of %d bytes at %d: empty: %w", length, off, errProtocol)
	}
	return done.extents, nil
}

func (c *Client) do(r request, waiter *call) (*call, error) {
	waiter.result = make(chan error, 1)
	c.mu.Lock()
	if c.err != nil {
		err := c.err
		c.mu.Unlock()
		return nil, err
	}
	c.next++
	r.handle = c.next
	c.pending[r.handle] = waiter
	c.mu.Unlock()

	c.writeMu.Lock()
	_, err := c.conn.Write(r.append(make([]byte, 0, requestSize)))
	c.writeMu.Unlock()
	if err != nil {
		c.conn.Close() // the receive goroutine then fails all calls, including this one
	}
	return waiter, <-waiter.result
}

// receive dispatches replies until the connection closes, then fails all pending calls.
func (c *Client) receive() {
	defer close(c.done)
	in := bufio.NewReaderSize(c.conn, 64<<10)
	var err error
	for err == nil {
		err = c.receiveOne(in)
	}
	c.conn.Close()
	if errors.Is(err, io.EOF) || errors.Is(err, net.ErrClosed) || errors.Is(err, syscall.ECONNRESET) {
		err = fmt.Errorf("%w (%w)", errClosed, err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.err = err
	for handle, waiter := range c.pending {
		delete(c.pending, handle)
		waiter.result <- err
	}
}

// lookupCall returns the pending call for a handle. If last is set, it also removes the call.
func (c *Client) lookupCall(handle uint64, last bool) (*call, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	waiter := c.pending[handle]
	if waiter == nil {
		return nil, fmt.Errorf("answer to unknown request %d: %w", handle, errProtocol)
	}
	if last {
		delete(c.pending, handle)
	}
	return waiter, nil
}

func (c *Client) receiveOne(in *bufio.Reader) error {
	var head [20]byte
	if _, err := io.ReadFull(in, head[:16]); err != nil {
		return err
	}
	switch binary.BigEndian.Uint32(head[:]) {
	case magicSimple:
		return c.simpleReply(in, binary.BigEndian.Uint32(head[4:]), binary.BigEndian.Uint64(head[8:]))
	case magicStructured:
		if _, err := io.ReadFull(in, head[16:]); err != nil {
			return err
		}
		return c.structuredReply(in, chunk{
			flags:  binary.BigEndian.Uint16(head[4:]),
			kind:   binary.BigEndian.Uint16(head[6:]),
			handle: binary.BigEndian.Uint64(head[8:]),
			length: binary.BigEndian.Uint32(head[16:]),
		})
	}
	return fmt.Errorf("reply magic %#x: %w", head[:4], errProtocol)
}

func (c *Client) simpleReply(in io.Reader, errCode uint32, handle uint64) error {
	waiter, err := c.lookupCall(handle, false)
	if err != nil {
		return err
	}
	if errCode == 0 {
		if c.structured && waiter.buf != nil {
			return fmt.Errorf("simple reply to a read: %w", errProtocol)
		}
		if _, err := io.ReadFull(in, waiter.buf); err != nil {
			return err
		}
	} else {
		waiter.err = syscall.Errno(errCode)
	}
	if _, err := c.lookupCall(handle, true); err != nil {
		return err
	}
	waiter.result <- waiter.err
	return nil
}

// maxTrim is the longest range of one trim request. QEMU refuses 2 GiB or more.
const maxTrim = 1 << 30

// Trim discards a range of a writable export.
func (c *Client) Trim(off, length int64) error {
	for end := off + length; off < end; off += maxTrim {
		r := request{kind: cmdTrim, offset: uint64(off), length: uint32(min(maxTrim, end-off))}
		if _, err := c.do(r, &call{off: off}); err != nil {
			return fmt.Errorf("nbd trim of %d bytes at %d: %w", r.length, off, err)
		}
	}
	return nil
}
