package postcopy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"
	"time"

	"github.com/klauspost/compress/zstd"
	"golang.org/x/sys/unix"

	"vmctl/snapshot/wire"
)

// Frame kinds. Each request gets one response, in order.
const (
	kindAsk  wire.Kind = 64
	kindPart wire.Kind = 65
	kindMap  wire.Kind = 66
)

const (
	page = 4096
	// chunkSize is the size of a background request.
	chunk = 256 << 10
)

// readRequest asks for a range of memory. Size 0 asks for the chunkMap instead.
type ask struct {
	Offset int64 `msgpack:"offset"`
	Size   int   `msgpack:"size"`
}

// readResponse carries a range of memory. Data is compressed with zstd if Packed is set.
type part struct {
	Data   []byte `msgpack:"data"`
	Packed bool   `msgpack:"packed,omitempty"`
}

// chunkMap has one bit per chunk, which is set if the chunk may contain non-zero data.
type filled struct {
	Chunks []byte `msgpack:"chunks"`
}

func (f filled) has(n int64) bool { return n/8 < int64(len(f.Chunks)) && f.Chunks[n/8]&(1<<(n%8)) != 0 }

// Serve answers requests for a memory file until the connection ends. The file must no longer be
// written to. sent is called with the payload size of each response. rate returns the limit for
// background transfers in bytes per second, or 0 for none; page faults are never delayed.
func Serve(ctx context.Context, conn *wire.Conn, memory *os.File, sent func(bytes int), rate func() int64) error {
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	info, err := memory.Stat()
	if err != nil {
		return err
	}
	packer, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(chunk), zstd.WithLowerEncoderMem(true))
	if err != nil {
		return err
	}
	defer packer.Close()
	raw, packed := make([]byte, chunk), make([]byte, 0, chunk)
	var due time.Time // when the next chunk may be sent
	for {
		kind, body, err := conn.Receive()
		if errors.Is(err, io.EOF) {
			return nil
		}
		var wanted ask
		if err == nil {
			err = wire.Decode(body, &wanted)
		}
		switch {
		case err != nil:
			return err
		case kind != kindAsk || wanted.Offset < 0 || wanted.Size < 0 || wanted.Size > chunk || wanted.Offset+int64(wanted.Size) > info.Size():
			return fmt.Errorf("a question for %d bytes at %d of the memory: %w", wanted.Size, wanted.Offset, wire.ErrMalformed)
		case wanted.Size == 0:
			var chunks filled
			if chunks, err = lookFilled(memory, info.Size()); err == nil {
				err = conn.Send(kindMap, chunks)
			}
		default:
			answer := part{Data: raw[:wanted.Size]}
			if _, err = memory.ReadAt(answer.Data, wanted.Offset); err != nil {
				return fmt.Errorf("read the guest's memory: %w", err)
			}
			if wanted.Size > around { // smaller requests are page faults
				if packed = packer.EncodeAll(answer.Data, packed[:0]); len(packed) < wanted.Size*7/8 {
					answer = part{Data: packed, Packed: true}
				}
				due = hold(ctx, due, len(answer.Data), rate())
			}
			if err = conn.Send(kindPart, answer); err == nil {
				sent(len(answer.Data))
			}
		}
		if err != nil {
			return err
		}
	}
}

// maxBurst is how much idle time the rate limiter may make up for.
const burst = 50 * time.Millisecond

// throttle waits until due, and returns when the next chunk is due.
func hold(ctx context.Context, due time.Time, bytes int, rate int64) time.Time {
	if rate <= 0 {
		return time.Time{}
	}
	if earliest := time.Now().Add(-burst); due.Before(earliest) {
		due = earliest
	}
	select {
	case <-time.After(time.Until(due)):
	case <-ctx.Done():
	}
	return due.Add(time.Duration(bytes) * time.Second / time.Duration(rate))
}

// scanChunks builds the chunkMap with SEEK_DATA, without reading the file.
func lookFilled(memory *os.File, size int64) (f filled, err error) {
	f.Chunks = make([]byte, (size/chunk+8)/8)
	for at := int64(0); at < size; {
		at, err = unix.Seek(int(memory.Fd()), at, unix.SEEK_DATA)
		if errors.Is(err, syscall.ENXIO) {
			break
		}
		if err != nil {
			return f, fmt.Errorf("look which memory the guest has used: %w", err)
		}
		n := at / chunk
		f.Chunks[n/8] |= 1 << (n % 8)
		at = (n + 1) * chunk
	}
	return f, nil
}
