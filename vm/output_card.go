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
	// outputMost is how much of a card's output may wait: at a gigabit a second, a quarter of a
	// second. What does not fit is dropped, and the guest's TCP sends less.
	outputMost = 32 << 20
	// longest is the longest frame that QEMU hands over, with a header of its own.
	longest = 128 << 10
	// outputHeader is before each frame: its length, and that of the card's own header in it.
	outputHeader = 8
	// together is how long frames may be sent after each other to be one batch.
	together = time.Millisecond
)

// batch are frames that were sent at about the same time, and belong to one checkpoint.
type batch struct {
	frames     []byte
	checkpoint uint64 // 0: to the next that is taken
	since      time.Time
}

// card is the output of one network card.
type card struct {
	out, in *net.UnixConn
	raw     syscall.RawConn // of out
	delays  *delays
	waits   chan<- time.Time // see Gate

	mu      sync.Mutex
	some    *sync.Cond // there is something to send, or nothing any more
	read    []byte     // the beginning of a frame
	held    []batch    // oldest first
	free    net.Buffers
	size    int64 // of held and free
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

// receive takes what the card sends until the connection ends.
func (c *card) receive() error {
	var why error
	err := c.raw.Read(func(fd uintptr) (ended bool) {
		why = c.drain(fd)
		return why != nil
	})
	return errors.Join(why, err)
}

var errEnded = errors.New("QEMU has closed the connection")

// drain takes all that QEMU has written so far; nil: there is no more at present.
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

// split takes whole frames off what was read.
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

// whole puts the card's own header before a frame that lacks it, as QEMU's announcements of a
// guest's new place do: QEMU says how long it is all the same, and would take the beginning of
// the frame for it.
func whole(frame []byte) []byte {
	own := binary.BigEndian.Uint32(frame[4:])
	if own == 0 || own > longest || !bytes.HasPrefix(frame[outputHeader:], broadcast) { // no card's header begins so
		return frame
	}
	size := uint32(len(frame) - outputHeader)
	mended := binary.BigEndian.AppendUint32(make([]byte, 0, len(frame)+int(own)), size+own)
	mended = append(mended, frame[4:outputHeader]...)
	return append(append(mended, make([]byte, own)...), frame[outputHeader:]...)
}

// broadcast is the address that frames to everybody begin with.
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
	default: // somebody was told already
	}
}

// let lets the first n batches out.
func (c *card) let(n int) {
	if n == 0 {
		return
	}
	now := time.Now()
	for _, b := range c.held[:n] {
		c.free = append(c.free, b.frames)
		c.delays.add(now.Sub(b.since))
	}
	c.held = slices.Delete(c.held, 0, n) // lets go of the frames, too
	c.some.Signal()
}

// mark has all that the card has sent belong to checkpoint n. QEMU has written it already,
// for the guest stands still. If its connection is lost, nothing leaves: receive says so.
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

// send gives QEMU what may leave.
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

// empty says whether QEMU has read back all that the card has sent.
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
