package postcopy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/klauspost/compress/zstd"

	"vmctl/ha/wire"
	"vmctl/store/sparse"
	"vmctl/vm/wait"
)

// Frame kinds. Each request gets one response, in order.
const (
	kindRequest wire.FrameKind = 64
	kindData    wire.FrameKind = 65
	kindMap     wire.FrameKind = 66
)

const (
	pageSize = 4096
	// chunkSize is the size of a background request.
	chunkSize = 256 << 10
)

// readRequest asks for a range of memory. Size 0 asks for the chunkMap instead.
type readRequest struct {
	Offset int64 `msgpack:"offset"`
	Size   int   `msgpack:"size"`
}

// readResponse carries a range of memory. Data is compressed with zstd if Compressed is set.
type readResponse struct {
	Data       []byte `msgpack:"data"`
	Compressed bool   `msgpack:"packed,omitempty"`
}

// chunkMap has one bit per chunk, which is set if the chunk may contain non-zero data.
type chunkMap struct {
	Chunks []byte `msgpack:"chunks"`
}

func (f chunkMap) has(n int64) bool {
	return n/8 < int64(len(f.Chunks)) && f.Chunks[n/8]&(1<<(n%8)) != 0
}

// serveMemory answers the destination's requests for a guest's RAM file until the connection ends.
// The file must not change any more. onSent receives the payload size of each response. rateLimit
// returns the bandwidth limit for background transfers in bytes per second, or 0 for none; page
// faults are never delayed.
func serveMemory(ctx context.Context, conn *wire.Conn, memory *os.File, onSent func(bytes int), rateLimit func() int64) error {
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	info, err := memory.Stat()
	if err != nil {
		return err
	}
	encoder, err := zstd.NewWriter(
		nil,
		zstd.WithEncoderLevel(zstd.SpeedFastest),
		zstd.WithEncoderConcurrency(1),
		zstd.WithWindowSize(chunkSize),
		zstd.WithLowerEncoderMem(true),
	)
	if err != nil {
		return err
	}
	defer encoder.Close()
	raw, compressed := make([]byte, chunkSize), make([]byte, 0, chunkSize)
	var due time.Time // when the next chunk may be sent
	for {
		kind, body, err := conn.Receive()
		if errors.Is(err, io.EOF) {
			return nil
		}
		var request readRequest
		if err == nil {
			err = wire.Decode(body, &request)
		}
		switch {
		case err != nil:
			return err
		case kind != kindRequest || request.Offset < 0 || request.Size < 0 || request.Size > chunkSize || request.Offset+int64(request.Size) > info.Size():
			return fmt.Errorf("request for %d bytes of memory at offset %d: %w", request.Size, request.Offset, wire.ErrMalformed)
		case request.Size == 0:
			var chunks chunkMap
			if chunks, err = scanChunks(memory, info.Size()); err == nil {
				err = conn.Send(kindMap, chunks)
			}
		default:
			response := readResponse{Data: raw[:request.Size]}
			if _, err = memory.ReadAt(response.Data, request.Offset); err != nil {
				return fmt.Errorf("read the guest's memory: %w", err)
			}
			if request.Size > faultWindow { // smaller requests are page faults
				if compressed = encoder.EncodeAll(response.Data, compressed[:0]); len(compressed) < request.Size*7/8 {
					response = readResponse{Data: compressed, Compressed: true}
				}
				due = throttle(ctx, due, len(response.Data), rateLimit())
			}
			if err = conn.Send(kindData, response); err == nil {
				onSent(len(response.Data))
			}
		}
		if err != nil {
			return err
		}
	}
}

// maxBurst limits the burst after an idle period to the bytes that the rate limit allows in this
// time.
const maxBurst = 50 * time.Millisecond

// throttle enforces a rate limit in bytes per second. It sleeps until due, when the current chunk
// of the given size may be sent, and returns the time at which the next chunk may be sent.
func throttle(ctx context.Context, due time.Time, bytes int, rate int64) time.Time {
	if rate <= 0 {
		return time.Time{}
	}
	if earliest := time.Now().Add(-maxBurst); due.Before(earliest) {
		due = earliest
	}
	wait.Sleep(ctx, time.Until(due))
	return due.Add(time.Duration(bytes) * time.Second / time.Duration(rate))
}

// scanChunks returns which chunks of the sparse RAM file may contain data. It uses SEEK_DATA and
// does not read the file.
func scanChunks(memory *os.File, size int64) (f chunkMap, err error) {
	f.Chunks = make([]byte, (size/chunkSize+8)/8)
	for at := int64(0); at < size; {
		at, err = sparse.NextData(int(memory.Fd()), at)
		if err == io.EOF {
			break
		}
		if err != nil {
			return f, fmt.Errorf("find the allocated ranges of the guest's memory: %w", err)
		}
		n := at / chunkSize
		f.Chunks[n/8] |= 1 << (n % 8)
		at = (n + 1) * chunkSize
	}
	return f, nil
}
