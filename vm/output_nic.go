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
	maxBufferedOutput = 32 << 20
	// maxFrameSize is the largest frame that QEMU passes on, including its header.
	maxFrameSize = 128 << 10
	// frameHeaderSize is the size of the prefix of each frame: the frame's length and the length of
	// the vnet header within it.
	frameHeaderSize = 8
	// batchWindow is the longest time between the first and the last frame of a frameBatch.
	batchWindow = time.Millisecond
)

// frameBatch holds frames that were sent at about the same time and belong to the same checkpoint.
type frameBatch struct {
	frames     []byte
	checkpoint uint64 // 0 until OutputBuffer.AssignFramesToCheckpoint assigns a checkpoint
	since      time.Time
}

// nicBuffer buffers the output of one NIC.
type nicBuffer struct {
	out, in *net.UnixConn
	raw     syscall.RawConn // the descriptor of out
	delays  *delayWindow
	pending chan<- time.Time // see OutputBuffer.FirstFrameBuffered

	mu          sync.Mutex
	wake        *sync.Cond   // signalled when released grows or the buffer closes
	readBuf     []byte       // the start of a frame whose remainder has not been read yet
	held        []frameBatch // oldest first
	released    net.Buffers
	size        int64 // bytes in held and released
	dropped     int64
	passThrough bool
	closed      bool
}

func newNICBuffer(ctx context.Context, sockets redirectorSockets, delays *delayWindow, pending chan<- time.Time) (*nicBuffer, error) {
	in, err := dialRedirector(ctx, sockets.In)
	if err != nil {
		return nil, err
	}
	out, err := dialRedirector(ctx, sockets.Out)
	if err != nil {
		return nil, errors.Join(err, in.Close())
	}
	raw, err := out.SyscallConn()
	if err != nil {
		return nil, errors.Join(err, in.Close(), out.Close())
	}
	c := &nicBuffer{out: out, in: in, raw: raw, delays: delays, pending: pending, readBuf: make([]byte, 0, 2*maxFrameSize)}
	c.wake = sync.NewCond(&c.mu)
	return c, nil
}

// receive buffers the NIC's frames until the connection ends.
func (c *nicBuffer) receive() error {
	var readErr error
	err := c.raw.Read(func(fd uintptr) (ended bool) {
		readErr = c.drain(fd)
		return readErr != nil
	})
	return errors.Join(readErr, err)
}

var errOutputClosed = errors.New("QEMU has closed the connection")

// drain reads everything that QEMU has written so far. It returns nil when the read would block.
func (c *nicBuffer) drain(fd uintptr) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	for {
		n, err := unix.Read(int(fd), c.readBuf[len(c.readBuf):cap(c.readBuf)])
		switch {
		case errors.Is(err, unix.EAGAIN):
			return nil
		case errors.Is(err, unix.EINTR):
			continue
		case err != nil:
			return err
		case n == 0:
			return errOutputClosed
		}
		c.readBuf = c.readBuf[:len(c.readBuf)+n]
		if err := c.splitFrames(now); err != nil {
			return err
		}
	}
}

// splitFrames takes the complete frames out of the read buffer and queues them until they are
// released.
func (c *nicBuffer) splitFrames(now time.Time) error {
	rest := c.readBuf
	for len(rest) >= frameHeaderSize {
		size := frameHeaderSize + int64(binary.BigEndian.Uint32(rest))
		if size > maxFrameSize {
			return fmt.Errorf("QEMU sends a frame of %d bytes", size)
		}
		if int64(len(rest)) < size {
			break
		}
		c.enqueue(ensureVnetHeader(rest[:size]), now)
		rest = rest[size:]
	}
	c.readBuf = c.readBuf[:copy(c.readBuf, rest)]
	return nil
}

// ensureVnetHeader prepends a zeroed vnet header to a frame that lacks one, as QEMU's
// self-announcements do. QEMU still declares a header length for such a frame, and on reinjection
// would mistake the start of the frame for the header.
func ensureVnetHeader(frame []byte) []byte {
	vnetLen := binary.BigEndian.Uint32(frame[4:])
	if vnetLen == 0 || vnetLen > maxFrameSize || !bytes.HasPrefix(frame[frameHeaderSize:], broadcastMAC) { // a vnet header never starts with the broadcast address
		return frame
	}
	size := uint32(len(frame) - frameHeaderSize)
	fixed := binary.BigEndian.AppendUint32(make([]byte, 0, len(frame)+int(vnetLen)), size+vnetLen)
	fixed = append(fixed, frame[4:frameHeaderSize]...)
	return append(append(fixed, make([]byte, vnetLen)...), frame[frameHeaderSize:]...)
}

// broadcastMAC is the destination address at the start of a broadcast frame.
var broadcastMAC = bytes.Repeat([]byte{0xff}, 6)

func (c *nicBuffer) enqueue(frame []byte, now time.Time) {
	if c.size+int64(len(frame)) > maxBufferedOutput {
		c.dropped += int64(len(frame))
		return
	}
	c.size += int64(len(frame))
	if last := len(c.held) - 1; last >= 0 && c.held[last].checkpoint == 0 && now.Sub(c.held[last].since) < batchWindow {
		c.held[last].frames = append(c.held[last].frames, frame...)
	} else {
		c.held = append(c.held, frameBatch{frames: append([]byte(nil), frame...), since: now})
	}
	if c.passThrough {
		c.releaseBatches(len(c.held))
		return
	}
	select {
	case c.pending <- now:
	default: // a notification is already pending
	}
}

// releaseBatches queues the first n batches for sending. The caller holds c.mu.
func (c *nicBuffer) releaseBatches(n int) {
	if n == 0 {
		return
	}
	now := time.Now()
	for _, b := range c.held[:n] {
		c.released = append(c.released, b.frames)
		c.delays.add(now.Sub(b.since))
	}
	c.held = slices.Delete(c.held, 0, n) // also drops the references to the frames
	c.wake.Signal()
}

// mark assigns checkpoint n to all buffered frames that have no checkpoint yet. The guest is
// paused, so QEMU has already written all its frames to the socket. mark ignores read errors:
// nicBuffer.receive reports a lost connection, and an error cannot make a frame leave early.
func (c *nicBuffer) mark(n uint64) {
	_ = c.raw.Control(func(fd uintptr) { _ = c.drain(fd) })
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := len(c.held) - 1; i >= 0 && c.held[i].checkpoint == 0; i-- {
		c.held[i].checkpoint = n
	}
}

func (c *nicBuffer) release(n uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	count := 0
	for count < len(c.held) && c.held[count].checkpoint != 0 && c.held[count].checkpoint <= n {
		count++
	}
	c.releaseBatches(count)
}

func (c *nicBuffer) setPassThrough(enabled bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.passThrough = enabled; enabled {
		c.releaseBatches(len(c.held))
	}
}

// send writes released frames back to QEMU until the buffer is closed.
func (c *nicBuffer) send() error {
	for {
		c.mu.Lock()
		for len(c.released) == 0 && !c.closed {
			c.wake.Wait()
		}
		frames := c.released
		c.released = nil
		closed := c.closed
		c.mu.Unlock()
		if closed {
			return net.ErrClosed
		}
		n, err := frames.WriteTo(c.in)
		if err != nil {
			return fmt.Errorf("write released frames to QEMU: %w", err)
		}
		c.mu.Lock()
		c.size -= n
		c.mu.Unlock()
	}
}

// isEmpty reports whether QEMU has read back every frame that the NIC has sent.
func (c *nicBuffer) isEmpty() bool {
	_ = c.raw.Control(func(fd uintptr) { _ = c.drain(fd) })
	if held, _ := c.stats(); held > 0 {
		return false
	}
	unread := 0
	if in, err := c.in.SyscallConn(); err == nil {
		_ = in.Control(func(fd uintptr) { unread, _ = unix.IoctlGetInt(int(fd), unix.SIOCOUTQ) })
	}
	return unread == 0
}

func (c *nicBuffer) stats() (held, dropped int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.size, c.dropped
}

func (c *nicBuffer) close() {
	c.mu.Lock()
	c.closed = true
	c.wake.Signal()
	c.mu.Unlock()
	_ = c.out.Close()
	_ = c.in.Close()
}
