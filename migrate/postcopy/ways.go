package postcopy

import (
	"context"
	"fmt"

	"github.com/klauspost/compress/zstd"

	"vmctl/snapshot/wire"
)

var zeroes [page]byte

// serveFaults fetches faulted pages one at a time, each with its surrounding faultWindow.
func (p *Pull) serveWanted(ctx context.Context, conn *wire.Conn) error {
	reader, err := newReader(conn)
	if err != nil {
		return err
	}
	defer reader.close()
	for {
		var offset int64
		select {
		case offset = <-p.wanted:
		case <-ctx.Done():
			return nil
		}
		if err := p.bring(reader, offset); err != nil {
			p.wanted <- offset // cannot block: each guest thread has at most one pending fault
			return err
		}
	}
}

func (p *Pull) bring(reader *reader, offset int64) error {
	if p.config.Taker.Has(offset) {
		return nil
	}
	from := offset / around * around
	size := int(min(around, p.config.Size-from))
	data, err := reader.ask(from, size)
	if err != nil {
		return err
	}
	p.touch()
	if err := p.put(offset, data[offset-from:][:page]); err != nil {
		return err
	}
	return p.putFilled(from, data)
}

// putNonZero installs the non-zero pages of data and records the others as zero.
func (p *Pull) putFilled(offset int64, data []byte) error {
	for first := 0; first < len(data); {
		zero := [page]byte(data[first:first+page]) == zeroes
		last := first + page
		for last < len(data) && ([page]byte(data[last:last+page]) == zeroes) == zero {
			last += page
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

func (p *Pull) setZero(from, to int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for n := from / page; n < to/page; n++ {
		p.zero[n/64] |= 1 << (n % 64)
	}
}

func (p *Pull) isZero(offset int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := offset / page
	return p.zero[n/64]&(1<<(n%64)) != 0
}

// fetchBackground fetches all the memory that the guest has not faulted in.
func (p *Pull) behind(ctx context.Context) error {
	select {
	case <-p.begin:
	case <-ctx.Done():
		return nil
	}
	known, left := false, []int64(nil) // remaining chunks, in order
	err := p.keep(ctx, func(ctx context.Context, conn *wire.Conn) error {
		reader, err := newReader(conn)
		if err != nil {
			return err
		}
		defer reader.close()
		if !known {
			if left, err = p.chunks(reader); err != nil {
				return err
			}
			known = true
		}
		return p.bringAll(reader, &left)
	})
	if err != nil || ctx.Err() != nil {
		return err
	}
	return p.config.Taker.End()
}

// listChunks returns the chunks that may contain data and records the others as zero.
func (p *Pull) chunks(reader *reader) (list []int64, err error) {
	filled, err := reader.filled()
	if err != nil {
		return nil, err
	}
	p.touch()
	for n := range (p.config.Size + chunk - 1) / chunk {
		if filled.has(n) {
			list = append(list, n)
		} else {
			p.setZero(n*chunk, min((n+1)*chunk, p.config.Size))
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.total = int64(len(list)) * chunk
	return list, nil
}

// fetchChunks fetches the chunks in left, with up to pipelineDepth requests in flight. It removes
// each chunk from left on arrival.
func (p *Pull) bringAll(reader *reader, left *[]int64) error {
	asked := 0
	for len(*left) > 0 {
		for asked < min(ahead, len(*left)) {
			if err := reader.send(p.chunk((*left)[asked])); err != nil {
				return err
			}
			asked++
		}
		from, size := p.chunk((*left)[0])
		data, err := reader.receive(size)
		if err != nil {
			return err
		}
		p.touch()
		if err := p.putFilled(from, data); err != nil {
			return err
		}
		*left, asked = (*left)[1:], asked-1
		p.mu.Lock()
		p.came += chunk
		p.mu.Unlock()
	}
	return nil
}

func (p *Pull) chunk(n int64) (from int64, size int) {
	return n * chunk, int(min(chunk, p.config.Size-n*chunk))
}

// reader requests memory over one connection.
type reader struct {
	conn     *wire.Conn
	unpacker *zstd.Decoder
	unpacked []byte
}

func newReader(conn *wire.Conn) (*reader, error) {
	unpacker, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(chunk), zstd.WithDecoderLowmem(true))
	return &reader{conn: conn, unpacker: unpacker}, err
}

func (r *reader) close() { r.unpacker.Close() }

func (r *reader) send(offset int64, size int) error { return r.conn.Send(kindAsk, ask{offset, size}) }

func (r *reader) ask(offset int64, size int) ([]byte, error) {
	if err := r.send(offset, size); err != nil {
		return nil, err
	}
	return r.receive(size)
}

// receive returns the data of the next response, which is valid until the next call.
func (r *reader) receive(size int) ([]byte, error) {
	var answer part
	if err := r.answer(kindPart, &answer); err != nil {
		return nil, err
	}
	data := answer.Data
	if answer.Packed {
		var err error
		if r.unpacked, err = r.unpacker.DecodeAll(data, r.unpacked[:0]); err != nil {
			return nil, fmt.Errorf("unpack the guest's memory: %w", err)
		}
		data = r.unpacked
	}
	if len(data) != size {
		return nil, fmt.Errorf("%d bytes of memory instead of %d: %w", len(data), size, wire.ErrMalformed)
	}
	return data, nil
}

func (r *reader) filled() (f filled, err error) {
	if err = r.send(0, 0); err == nil {
		err = r.answer(kindMap, &f)
	}
	return f, err
}

func (r *reader) answer(wanted wire.Kind, into any) error {
	kind, body, err := r.conn.Receive()
	if err != nil {
		return err
	}
	if kind != wanted {
		return fmt.Errorf("frame of kind %d instead of memory: %w", kind, wire.ErrMalformed)
	}
	return wire.Decode(body, into)
}

// Read fetches a range of memory from a connection that Serve answers.
func Read(conn *wire.Conn, offset int64, size int) ([]byte, error) {
	reader, err := newReader(conn)
	if err != nil {
		return nil, err
	}
	defer reader.close()
	all := make([]byte, 0, size)
	for len(all) < size {
		part, err := reader.ask(offset+int64(len(all)), min(chunk, size-len(all)))
		if err != nil {
			return nil, err
		}
		all = append(all, part...)
	}
	return all, nil
}
