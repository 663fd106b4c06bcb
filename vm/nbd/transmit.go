package nbd

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/bits"
	"net"
	"sync"
	"syscall"

	"vmctl/ha/wire"
)

const (
	// maxInFlight and maxInFlightBytes limit the outstanding requests of one connection. At the
	// limit, the server stops reading from the socket.
	maxInFlight      = 128
	maxInFlightBytes = 64 << 20
)

// transmission is the state of one connection in the transmission phase.
type transmission struct {
	conn    net.Conn
	export  *exportState
	agreed  extensions
	async   AsyncWriter // nil unless the Device implements it
	limiter inFlightLimiter
	out     replyWriter
	tasks   sync.WaitGroup
	buffer  []byte // for the payloads of a Sequential export
}

// transmit serves requests until the client disconnects or the connection fails, then waits for the
// requests in flight.
func transmit(conn net.Conn, export *exportState, agreed extensions) error {
	var buffer []byte
	if export.Sequential {
		buffer = make([]byte, export.MaxRequest)
	} else {
		conn = wire.WithRawSyscalls(conn) // which allocate
	}

	t := &transmission{conn: conn, export: export, agreed: agreed, out: replyWriter{conn: conn}, buffer: buffer}
	t.async, _ = export.Device.(AsyncWriter)
	t.limiter.init()
	defer t.tasks.Wait()
	defer t.out.uncork()
	var source io.Reader = conn
	if export.MergeReplies {
		source = mergingReader{conn, &t.out}
	}
	if export.Exclusive {
		export.replies.Store(&t.out)
	}
	in := bufio.NewReaderSize(source, 64<<10)
	var header [requestSize]byte
	for {
		if _, err := io.ReadFull(in, header[:]); err != nil {
			if err == io.EOF {
				return nil
			}
			return fmt.Errorf("read nbd request: %w", err)
		}
		r, err := parseRequest(header[:])
		if err != nil {
			return err
		}
		if r.kind == cmdDisc {
			return nil
		}
		if err := t.accept(r, in); err != nil {
			return err
		}
	}
}

// accept reads a request's payload and starts the request.
func (t *transmission) accept(r request, in *bufio.Reader) error {
	if r.payload() > maxRequest {
		return fmt.Errorf("nbd write of %d bytes: %w", r.length, errProtocol)
	}
	if t.isAsyncWrite(r) {
		return t.startAsyncWrite(r, in)
	}
	size := r.payload()
	if r.kind == cmdRead && r.length <= maxRequest {
		size = int(r.length)
	}
	if t.export.Sequential {
		return t.runInPlace(r, in, size)
	}
	t.limiter.acquire(size)
	buf := getBuffer(size)
	if r.kind == cmdWrite {
		if _, err := io.ReadFull(in, buf); err != nil {
			putBuffer(buf)
			t.limiter.release(size)
			return fmt.Errorf("read nbd write of %d bytes: %w", size, err)
		}
	}
	t.tasks.Go(func() {
		t.run(r, buf)
		putBuffer(buf)
		t.limiter.release(size)
	})
	return nil
}

// runInPlace reads and executes a request of a Sequential export, which needs a buffer of size bytes.
func (t *transmission) runInPlace(r request, in *bufio.Reader, size int) error {
	if size > len(t.buffer) {
		return fmt.Errorf("nbd request of %d bytes: %w", size, errProtocol)
	}

	_, err := io.ReadFull(in, t.buffer[:r.payload()])
	if err != nil {
		return fmt.Errorf("read nbd write of %d bytes: %w", size, err)
	}
	t.run(r, t.buffer[:size])
	return nil
}

// run executes one request on the Device and sends the reply. If sending fails, the connection is
// closed, which stops the read loop.
func (t *transmission) run(r request, buf []byte) {
	errCode := uint32(r.check(t.export.Device.Size()))
	var data []byte
	if errCode == 0 {
		var err error
		if r.kind == cmdBlockStatus {
			data, err = t.blockStatus(r)
		} else {
			err = t.execute(r, buf)
		}
		if errors.Is(err, ErrCloseWithoutReply) {
			t.conn.Close()
			return
		}
		errCode = errno(err)
	}
	if r.kind == cmdRead && errCode == 0 {
		data = buf
	}
	t.sendReply(r, errCode, data)
}

// sendReply sends the reply to a request. data must be empty if errCode is not zero.
func (t *transmission) sendReply(r request, errCode uint32, data []byte) {
	var space [maxReplyHeader]byte
	header := space[:0]
	if t.agreed.structured && (r.kind == cmdRead || r.kind == cmdBlockStatus) {
		header = appendChunkHeader(header, r, errCode, len(data))
	} else {
		header = binary.BigEndian.AppendUint32(header, magicSimple)
		header = binary.BigEndian.AppendUint32(header, errCode)
		header = binary.BigEndian.AppendUint64(header, r.handle)
	}
	if err := t.out.send(header, data); err != nil {
		t.conn.Close()
	}
}

func (t *transmission) execute(r request, buf []byte) error {
	device, off := t.export.Device, int64(r.offset)
	if t.export.ReadOnly && (r.kind == cmdWrite || r.kind == cmdTrim || r.kind == cmdWriteZeroes) {
		return syscall.EPERM
	}
	var err error
	switch r.kind {
	case cmdRead:
		n, err := device.ReadAt(buf, off)
		if n == len(buf) && errors.Is(err, io.EOF) {
			err = nil
		}
		return err
	case cmdWrite:
		_, err = device.WriteAt(buf, off)
	case cmdTrim:
		err = device.Discard(off, int64(r.length), false)
	case cmdWriteZeroes:
		// Zeroing a range of a Device is always fast, so a request with NBD_CMD_FLAG_FAST_ZERO is
		// never refused.
		err = device.Discard(off, int64(r.length), true)
	case cmdFlush:
		return device.Flush()
	}
	if err == nil && r.flags&cmdFlagFUA != 0 {
		err = device.Flush()
	}
	return err
}

// replyWriter serializes replies. Replies that arrive during a write are batched into the next
// write.
type replyWriter struct {
	conn net.Conn

	mu      sync.Mutex
	pending []byte
	spare   []byte
	writing bool
	corked  bool // replies without data stay in pending
	idle    sync.Cond
	err     error
}

func (o *replyWriter) send(header, data []byte) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.idle.L == nil {
		o.idle.L = &o.mu
	}
	// A reply with data is not queued for another goroutine to send, because that would copy the
	// data. Wait until this goroutine can write it directly.
	if len(data) > 0 {
		for o.writing {
			o.idle.Wait()
		}
	}
	o.pending = append(o.pending, header...)
	if o.writing || (o.corked && len(data) == 0) {
		return o.err
	}
	o.writing = true
	for (len(o.pending) > 0 || len(data) > 0) && o.err == nil {
		head := o.pending
		o.pending, o.spare = o.spare[:0], nil
		o.mu.Unlock()
		_, err := o.conn.Write(head)
		if err == nil && len(data) > 0 {
			_, err = o.conn.Write(data)
		}
		data = nil
		o.mu.Lock()
		o.spare = head[:0]
		if err != nil {
			o.err = err
		}
	}
	o.writing = false
	o.idle.Broadcast()
	return o.err
}

// inFlightLimiter limits the number and payload size of the requests in flight.
type inFlightLimiter struct {
	mu    sync.Mutex
	freed sync.Cond
	count int
	bytes int
}

func (r *inFlightLimiter) init() { r.freed.L = &r.mu }

func (r *inFlightLimiter) acquire(size int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for r.count >= maxInFlight || (r.count > 0 && r.bytes+size > maxInFlightBytes) {
		r.freed.Wait()
	}
	r.count++
	r.bytes += size
}

func (r *inFlightLimiter) release(size int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.count--
	r.bytes -= size
	r.freed.Signal()
}

// Payload buffers from 4 KiB to 2 MiB are reused, with one pool per power of two. Larger buffers
// are rare and left to the garbage collector.
const (
	smallestShift = 12
	largestShift  = 21
)

var pools [largestShift - smallestShift + 1]sync.Pool

func poolOf(size int) *sync.Pool {
	shift := max(bits.Len(uint(max(size, 1)-1)), smallestShift)
	if shift > largestShift {
		return nil
	}
	return &pools[shift-smallestShift]
}

func getBuffer(size int) []byte {
	if size == 0 {
		return nil
	}
	pool := poolOf(size)
	if pool == nil {
		return make([]byte, size)
	}
	if pooled, ok := pool.Get().(*[]byte); ok {
		return (*pooled)[:size]
	}
	return make([]byte, size, 1<<max(bits.Len(uint(size-1)), smallestShift))
}

func putBuffer(buf []byte) {
	if cap(buf) == 0 {
		return
	}
	if pool := poolOf(cap(buf)); pool != nil && cap(buf)&(cap(buf)-1) == 0 {
		buf = buf[:cap(buf)]
		pool.Put(&buf)
	}
}
