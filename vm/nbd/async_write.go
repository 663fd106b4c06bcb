package nbd

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"sync"
)

// AsyncWriter is a Device with asynchronous writes. No goroutine waits for such a write, and the
// first pieces of a long write are submitted while the rest is still being received.
type AsyncWriter interface {
	// StartWrite starts writing p at offset off. It calls done exactly once, from any goroutine,
	// possibly before it returns. The Device owns p until then. The server does not read from the
	// connection while StartWrite blocks.
	StartWrite(p []byte, off int64, done func(error))
}

// pieceSize is the size of the pieces into which a long write is split. Each piece is submitted to
// the AsyncWriter as soon as it has been received.
const pieceSize = 256 << 10

// isAsyncWrite reports whether a request is a valid write without flags that can go to the
// AsyncWriter.
func (t *transmission) isAsyncWrite(r request) bool {
	return t.async != nil && r.kind == cmdWrite && r.flags == 0 && r.check(t.export.Device.Size()) == 0 && !t.export.ReadOnly
}

// asyncWrite tracks a write whose pieces are in flight.
type asyncWrite struct {
	t *transmission
	r request

	mu        sync.Mutex
	parts     int // pieces in flight, plus one until the whole payload is received
	truncated bool
	err       error // the first error
}

// startAsyncWrite receives the payload of a write and submits it piece by piece.
func (t *transmission) startAsyncWrite(r request, in *bufio.Reader) error {
	size := r.payload()
	t.limiter.acquire(size)
	t.tasks.Add(1)
	w := &asyncWrite{t: t, r: r, parts: 1}
	for at := 0; at < size; {
		buf := getBuffer(min(pieceSize, size-at))
		if _, err := io.ReadFull(in, buf); err != nil {
			putBuffer(buf)
			w.mu.Lock()
			w.truncated = true
			w.mu.Unlock()
			w.finishPart(nil)
			return fmt.Errorf("read nbd write of %d bytes: %w", size, err)
		}
		w.mu.Lock()
		w.parts++
		w.mu.Unlock()
		t.async.StartWrite(buf, int64(r.offset)+int64(at), func(err error) {
			putBuffer(buf)
			w.finishPart(err)
		})
		at += len(buf)
	}
	w.finishPart(nil)
	return nil
}

// finishPart records that one piece of the write has completed, or that receiving the payload has
// ended. When nothing is outstanding any more, it sends the reply.
func (w *asyncWrite) finishPart(err error) {
	w.mu.Lock()
	if w.err == nil {
		w.err = err
	}
	w.parts--
	last := w.parts == 0
	w.mu.Unlock()
	if !last {
		return
	}
	w.t.limiter.release(w.r.payload())
	if errors.Is(w.err, ErrCloseWithoutReply) {
		w.t.conn.Close()
	} else if !w.truncated {
		w.t.sendReply(w.r, errno(w.err), nil)
	}
	w.t.tasks.Done()
}
