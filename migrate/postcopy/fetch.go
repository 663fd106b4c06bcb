package postcopy

import (
	"context"
	"fmt"

	"github.com/klauspost/compress/zstd"

	"vmctl/ha/wire"
)

var zeroes [pageSize]byte

// serveFaults fetches faulted pages one at a time, each with the aligned faultWindow bytes around
// it.
func (p *MemoryPull) serveFaults(ctx context.Context, conn *wire.Conn) error {
	reader, err := newReader(conn)
	if err != nil {
		return err
	}
	defer reader.close()
	for {
		var offset int64
		select {
		case offset = <-p.faults:
		case <-ctx.Done():
			return nil
		}
		if err := p.fetchFault(reader, offset); err != nil {
			p.faults <- offset // cannot block: each guest thread has at most one pending fault
			return err
		}
	}
}

func (p *MemoryPull) fetchFault(reader *reader, offset int64) error {
	if p.config.Memory.HasSent(offset) {
		return nil
	}
	from := offset / faultWindow * faultWindow
	size := int(min(faultWindow, p.config.Size-from))
	data, err := reader.fetch(from, size)
	if err != nil {
		return err
	}
	p.markReceived()
	if err := p.put(offset, data[offset-from:][:pageSize]); err != nil {
		return err
	}
	return p.putNonZero(from, data)
}

// putNonZero installs the non-zero pages of data and records the others as zero.
func (p *MemoryPull) putNonZero(offset int64, data []byte) error {
	for first := 0; first < len(data); {
		zero := [pageSize]byte(data[first:first+pageSize]) == zeroes
		last := first + pageSize
		for last < len(data) && ([pageSize]byte(data[last:last+pageSize]) == zeroes) == zero {
			last += pageSize
		}
		if zero {
			p.setZero(offset+int64(first), offset+int64(last))
		} else if err := p.put(offset+int64(first), data[first:last]); err != nil {
			return err
		}
		first = last
	}
	return nil
}

func (p *MemoryPull) setZero(from, to int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for n := from / pageSize; n < to/pageSize; n++ {
		p.zero[n/64] |= 1 << (n % 64)
	}
}

func (p *MemoryPull) isZero(offset int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := offset / pageSize
	return p.zero[n/64]&(1<<(n%64)) != 0
}

// fetchBackground fetches all the memory that the guest has not faulted in.
func (p *MemoryPull) fetchBackground(ctx context.Context) error {
	select {
	case <-p.begin:
	case <-ctx.Done():
		return nil
	}
	known, left := false, []int64(nil) // remaining chunks, in order
	err := p.withReconnect(ctx, func(ctx context.Context, conn *wire.Conn) error {
		reader, err := newReader(conn)
		if err != nil {
			return err
		}
		defer reader.close()
		if !known {
			if left, err = p.listChunks(reader); err != nil {
				return err
			}
			known = true
		}
		return p.fetchChunks(reader, &left)
	})
	if err != nil || ctx.Err() != nil {
		return err
	}
	// QEMU turns the unsent pages into zero pages only once the devices are loaded, and a device may be waiting for one.
	if p.config.DevicesLoaded != nil {
		select {
		case <-p.config.DevicesLoaded:
		case <-ctx.Done():
			return nil
		}
	}
	return p.config.Memory.Finish()
}

// listChunks returns the chunks that may contain data and records the others as zero.
func (p *MemoryPull) listChunks(reader *reader) (list []int64, err error) {
	allocated, err := reader.fetchChunkMap()
	if err != nil {
		return nil, err
	}
	p.markReceived()
	for n := range (p.config.Size + chunkSize - 1) / chunkSize {
		if allocated.has(n) {
			list = append(list, n)
		} else {
			p.setZero(n*chunkSize, min((n+1)*chunkSize, p.config.Size))
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.total = int64(len(list)) * chunkSize
	return list, nil
}

// fetchChunks fetches the chunks of guest memory whose numbers are in the list left, with up to
// pipelineDepth requests in flight. It removes each chunk from the list on arrival, so that a new
// connection can continue where this one failed.
func (p *MemoryPull) fetchChunks(reader *reader, left *[]int64) error {
	inFlight := 0
	for len(*left) > 0 {
		for inFlight < min(pipelineDepth, len(*left)) {
			if err := reader.send(p.chunkRange((*left)[inFlight])); err != nil {
				return err
			}
			inFlight++
		}
		from, size := p.chunkRange((*left)[0])
		data, err := reader.receive(size)
		if err != nil {
			return err
		}
		p.markReceived()
		if err := p.putNonZero(from, data); err != nil {
			return err
		}
		*left, inFlight = (*left)[1:], inFlight-1
		p.mu.Lock()
		p.received += chunkSize
		p.mu.Unlock()
	}
	return nil
}

func (p *MemoryPull) chunkRange(n int64) (from int64, size int) {
	return n * chunkSize, int(min(chunkSize, p.config.Size-n*chunkSize))
}

// reader requests memory over one connection.
type reader struct {
	conn    *wire.Conn
	decoder *zstd.Decoder
	decoded []byte
}

func newReader(conn *wire.Conn) (*reader, error) {
	decoder, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(chunkSize), zstd.WithDecoderLowmem(true))
	return &reader{conn: conn, decoder: decoder}, err
}

func (r *reader) close() { r.decoder.Close() }

func (r *reader) send(offset int64, size int) error {
	return r.conn.Send(kindRequest, readRequest{offset, size})
}

func (r *reader) fetch(offset int64, size int) ([]byte, error) {
	if err := r.send(offset, size); err != nil {
		return nil, err
	}
	return r.receive(size)
}

// receive returns the data of the next response, which is valid until the next call.
func (r *reader) receive(size int) ([]byte, error) {
	var response readResponse
	if err := r.receiveFrame(kindData, &response); err != nil {
		return nil, err
	}
	data := response.Data
	if response.Compressed {
		var err error
		if r.decoded, err = r.decoder.DecodeAll(data, r.decoded[:0]); err != nil {
			return nil, fmt.Errorf("decompress the guest's memory: %w", err)
		}
		data = r.decoded
	}
	if len(data) != size {
		return nil, fmt.Errorf("%d bytes of memory instead of %d: %w", len(data), size, wire.ErrMalformed)
	}
	return data, nil
}

func (r *reader) fetchChunkMap() (f chunkMap, err error) {
	if err = r.send(0, 0); err == nil {
		err = r.receiveFrame(kindMap, &f)
	}
	return f, err
}

func (r *reader) receiveFrame(wanted wire.FrameKind, into any) error {
	kind, body, err := r.conn.Receive()
	if err != nil {
		return err
	}
	if kind != wanted {
		return fmt.Errorf("frame of kind %d instead of memory: %w", kind, wire.ErrMalformed)
	}
	return wire.Decode(body, into)
}

// FetchMemoryRange fetches a range of guest memory from the migration's source node over conn.
func FetchMemoryRange(conn *wire.Conn, offset int64, size int) ([]byte, error) {
	reader, err := newReader(conn)
	if err != nil {
		return nil, err
	}
	defer reader.close()
	all := make([]byte, 0, size)
	for len(all) < size {
		part, err := reader.fetch(offset+int64(len(all)), min(chunkSize, size-len(all)))
		if err != nil {
			return nil, err
		}
		all = append(all, part...)
	}
	return all, nil
}
