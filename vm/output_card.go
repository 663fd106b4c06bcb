package vm

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// maxBufferedOutput limits the buffered bytes per NIC, about a quarter of a second at 1 Gbit/s.
	// Excess frames are dropped, which makes the guest's TCP slow down.
	outputMost = 32 << 20
	// maxFrameSize is the largest frame that QEMU passes on, including its header.
	longest = 128 << 10
	// frameHeaderSize is the size of the prefix of each frame: the frame's length and the length of
	// the vnet header within it.
	outputHeader = 8
	// batchWindow is the time within which consecutive frames join the same batch.
	together = time.Millisecond
)

// frameBatch holds frames that were sent at about the same time and belong to the same checkpoint.
type batch struct {
	frames     []byte
	checkpoint uint64 // 0 until the next checkpoint is marked
	since      time.Time
}

// nicBuffer buffers the output of one NIC.
type card struct {
	out, in *net.UnixConn
	raw     syscall.RawConn // the descriptor of out
	delays  *delays
	waits   chan<- time.Time // see OutputBuffer.Pending

	mu      sync.Mutex
	some    *sync.Cond // signalled when released grows or the buffer closes
	read    []byte     // an incomplete frame
	held    []batch    // oldest first
	free    net.Buffers
	size    int64 // bytes in held and released
	dropped int64
	open    bool
	closed  bool
}

func newCard(ctx context.Context, sockets Sockets, delays *delays, waits chan<- time.Time) (*card, error) {
	in, err := outputDial(ctx, sockets.In)
	if err != nil {
		return nil, err
	}
	out, err := outputDial(ctx, sockets.Out)
	if err != nil {
		return nil, errors.Join(err, in.Close())
	}
	raw, err := out.SyscallConn()
	if err != nil {
		return nil, errors.Join(err, in.Close(), out.Close())
	}
	c := &card{out: out, in: in, raw: raw, delays: delays, waits: waits, read: make([]byte, 0, 2*longest)}
	c.some = sync.NewCond(&c.mu)
	return c, nil
}

// receive buffers the NIC's frames until the connection ends.
func (c *card) receive() error {
	var why error
	err := c.raw.Read(func(fd uintptr) (ended bool) {
		why = c.drain(fd)
		return why != nil
	})
	return errors.Join(why, err)
}

var errEnded = errors.New("QEMU has closed the connection")

// drain reads everything that QEMU has written so far. It returns nil when the read would block.
func (c *card) drain(fd uintptr) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	for {
		n, err := unix.Read(int(fd), c.read[len(c.read):cap(c.read)])
		switch {
		case errors.Is(err, unix.EAGAIN):
			return nil
		case errors.Is(err, unix.EINTR):
			continue
		case err != nil:
			return err
		case n == 0:
			return errEnded
		}
		c.read = c.read[:len(c.read)+n]
		if err := c.split(now); err != nil {
			return err
		}
	}
}

// splitFrames moves the complete frames from the read buffer to the held batches.
func (c *card) split(now time.Time) error {
	rest := c.read
	for len(rest) >= outputHeader {
		size := outputHeader + int64(binary.BigEndian.Uint32(rest))
		if size > longest {
			return fmt.Errorf("QEMU sends a frame of %d bytes", size)
		}
		if int64(len(rest)) < size {
			break
		}
		c.take(whole(rest[:size]), now)
		rest = rest[size:]
	}
	c.read = c.read[:copy(c.read, rest)]
	return nil
}

// ensureVnetHeader prepends a zeroed vnet header to a frame that lacks one, as QEMU's
// self-announcements do. QEMU still declares a header length for such a frame, and on reinjection
// would mistake the start of the frame for the header.
func whole(frame []byte) []byte {
	own := binary.BigEndian.Uint32(frame[4:])
	if own == 0 || own > longest || !bytes.HasPrefix(frame[outputHeader:], broadcast) { // no vnet header starts like that
		return frame
	}
	size := uint32(len(frame) - outputHeader)
	mended := binary.BigEndian.AppendUint32(make([]byte, 0, len(frame)+int(own)), size+own)
	mended = append(mended, frame[4:outputHeader]...)
	return append(append(mended, make([]byte, own)...), frame[outputHeader:]...)
}

// broadcastMAC is the destination address at the start of a broadcast frame.
var broadcast = bytes.Repeat([]byte{0xff}, 6)

func (c *card) take(frame []byte, now time.Time) {
	if c.size+int64(len(frame)) > outputMost {
		c.dropped += int64(len(frame))
		return
	}
	c.size += int64(len(frame))
	if last := len(c.held) - 1; last >= 0 && c.held[last].checkpoint == 0 && now.Sub(c.held[last].since) < together {
		c.held[last].frames = append(c.held[last].frames, frame...)
	} else {
		c.held = append(c.held, batch{frames: append([]byte(nil), frame...), since: now})
	}
	if c.open {
		c.let(len(c.held))
		return
	}
	select {
	case c.waits <- now:
	default: // a notification is already pending
	}
}

// releaseBatches queues the first n batches for sending. The caller holds c.mu.
func (c *card) let(n int) {
	if n == 0 {
		return
	}
	now := time.Now()
	for _, b := range c.held[:n] {
		c.free = append(c.free, b.frames)
		c.delays.add(now.Sub(b.since))
	}
	c.held = slices.Delete(c.held, 0, n) // also drops the references to the frames
	c.some.Signal()
}

// mark assigns all unassigned frames to checkpoint n. The guest is paused, so QEMU has already
// written them all. Read errors are ignored here: receive reports a lost connection, and no frame
// leaves early.
func (c *card) mark(n uint64) {
	_ = c.raw.Control(func(fd uintptr) { _ = c.drain(fd) })
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := len(c.held) - 1; i >= 0 && c.held[i].checkpoint == 0; i-- {
		c.held[i].checkpoint = n
	}
}

func (c *card) release(n uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	free := 0
	for free < len(c.held) && c.held[free].checkpoint != 0 && c.held[free].checkpoint <= n {
		free++
	}
	c.let(free)
}

func (c *card) setOpen(open bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open = open; open {
		c.let(len(c.held))
	}
}

// send writes released frames back to QEMU until the buffer is closed.
func (c *card) send() error {
	for {
		c.mu.Lock()
		for len(c.free) == 0 && !c.closed {
			c.some.Wait()
		}
		frames := c.free
		c.free = nil
		closed := c.closed
		c.mu.Unlock()
		if closed {
			return net.ErrClosed
		}
		n, err := frames.WriteTo(c.in)
		if err != nil {
			return fmt.Errorf("give QEMU what may leave: %w", err)
		}
		c.mu.Lock()
		c.size -= n
		c.mu.Unlock()
	}
}

// isEmpty reports whether QEMU has read back every frame that the NIC has sent.
func (c *card) empty() bool {
	_ = c.raw.Control(func(fd uintptr) { _ = c.drain(fd) })
	if held, _ := c.waiting(); held > 0 {
		return false
	}
	unread := 0
	if in, err := c.in.SyscallConn(); err == nil {
		_ = in.Control(func(fd uintptr) { unread, _ = unix.IoctlGetInt(int(fd), unix.SIOCOUTQ) })
	}
	return unread == 0
}

func (c *card) waiting() (held, dropped int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.size, c.dropped
}

func (c *card) close() {
	c.mu.Lock()
	c.closed = true
	c.some.Signal()
	c.mu.Unlock()
	_ = c.out.Close()
	_ = c.in.Close()
}
