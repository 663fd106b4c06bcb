package repository

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
)

// maxParallelUploads is how many packs are uploaded while the next pack is being built.
const atOnce = 2

// packer collects new blocks into packs, in arrival order. Frames are compressed and packs are
// uploaded in the background, and a later call returns any error.
type packer struct {
	r   *Repository
	ctx context.Context // for the background uploads
	// writer supplies the suffix of the pack IDs; see writerOf.
	writer packID

	mu     sync.Mutex
	fresh  map[Hash]struct{} // blocks already accepted
	open   [kinds]batch
	many   [kinds]bool   // a full frame of that kind was written
	queue  []*batch      // being compressed
	pack   []byte        // frames of the pack being built
	box    fileBox       // envelope of pack
	next   indexed       // index entry of pack, still growing
	puts   chan struct{} // one token per upload in progress
	room   int           // capacity to allocate for the next pack
	flying sync.WaitGroup

	arrived sync.Mutex // guards the fields below
	packs   []indexed  // uploaded successfully
	tried   []packID   // upload started, so possibly present
	failed  error
	stored  int64
}

// batch is the content of a frame.
type batch struct {
	content []byte
	blocks  []block
	packed  []byte        // used only if smaller than content
	done    chan struct{} // closed when compression is done
}

func (r *Repository) newPacker(ctx context.Context) *packer {
	return &packer{r: r, ctx: ctx, writer: newPackID(), fresh: map[Hash]struct{}{}, puts: make(chan struct{}, atOnce), room: 64 << 10}
}

// Kinds of blocks. Each kind goes into frames of its own, because the kinds are read at different
// times.
const (
	ofStream = iota
	ofList
	ofScattered // one block per frame
	kinds
)

// add queues a block that no trusted pack contains. It copies data.
func (p *packer) add(h Hash, data []byte, kind int) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, known := p.fresh[h]; known || h == hole {
		return nil
	}
	p.fresh[h] = struct{}{}
	b := &p.open[kind]
	if b.content == nil && p.many[kind] && kind != ofScattered {
		b.content = make([]byte, 0, frameSize+len(data))
	}
	b.content = append(b.content, data...)
	b.blocks = append(b.blocks, block{h, len(data)})
	if len(b.content) < frameSize && kind != ofScattered {
		return nil
	}
	p.many[kind] = true
	return p.squeeze(kind)
}

// compressBatch starts compressing the open batch of a kind, and appends the oldest batch to the
// pack if the queue is long. The caller must hold p.mu.
func (p *packer) squeeze(kind int) error {
	b := p.open[kind]
	p.open[kind] = batch{}
	if len(b.blocks) == 0 {
		return nil
	}
	b.done = p.r.run(func() {
		b.packed = p.r.encoder.EncodeAll(b.content, make([]byte, 0, len(b.content)/2))
	})
	p.queue = append(p.queue, &b)
	if len(p.queue) <= 2*cap(p.r.threads) {
		return nil
	}
	return p.settle()
}

// appendOldestBatch appends the oldest queued batch to the pack. The caller must hold p.mu.
func (p *packer) settle() error {
	b := p.queue[0]
	p.queue = p.queue[1:]
	<-b.done
	if p.pack == nil {
		if err := p.begin(); err != nil {
			return err
		}
	}
	f := frame{blocks: b.blocks, packed: len(b.packed) < len(b.content)}
	content := b.content
	if f.packed {
		content = b.packed
	}
	at := len(p.pack)
	p.pack = p.box.close(p.pack, content, int64(at))
	f.stored = len(p.pack) - at
	p.next.directory = appendFrame(p.next.directory, f)
	if len(p.pack)+len(p.next.directory) < p.r.pack {
		return nil
	}
	return p.send()
}

func (p *packer) begin() (err error) {
	p.next = indexed{id: newPackID()}
	copy(p.next.id[len(p.writer)/2:], p.writer[len(p.writer)/2:])
	if p.box, err = p.r.box.file(p.next.id.file()); err != nil {
		return err
	}
	// Never reuse the buffer: a server may respond before it has the whole request, so the HTTP
	// client may still be reading an earlier pack.
	p.pack = make([]byte, 0, p.room)
	return nil
}

// upload finishes the current pack and starts its upload. The caller must hold p.mu.
func (p *packer) send() error {
	if p.pack == nil {
		return p.err()
	}
	data, next := p.pack, p.next
	p.pack = nil
	at := len(data)
	data = p.box.close(data, next.directory, int64(at))
	data = binary.BigEndian.AppendUint32(data, uint32(len(data)-at))
	data = append(data, packTail...)
	next.size, p.room = int64(len(data)), len(data)+frameSize/2
	p.puts <- struct{}{}
	if err := p.err(); err != nil {
		<-p.puts
		return err
	}
	p.arrived.Lock()
	p.tried = append(p.tried, next.id)
	p.arrived.Unlock()
	p.flying.Go(func() {
		defer func() { <-p.puts }()
		err := p.r.place.Put(p.ctx, next.id.file(), data)
		p.arrived.Lock()
		defer p.arrived.Unlock()
		if err != nil {
			p.failed = errors.Join(p.failed, fmt.Errorf("put a pack into %s: %w", p.r.place, err))
			return
		}
		p.packs = append(p.packs, next)
		p.stored += next.size
	})
	return nil
}

func (p *packer) err() error {
	p.arrived.Lock()
	defer p.arrived.Unlock()
	return p.failed
}

// flush writes all pending blocks and waits until all packs are uploaded.
func (p *packer) flush() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	err := errors.Join(p.squeeze(ofStream), p.squeeze(ofList))
	for len(p.queue) > 0 && err == nil {
		err = p.settle()
	}
	if err == nil {
		err = p.send()
	}
	p.flying.Wait()
	if err == nil {
		err = p.err()
	}
	return err
}

// attemptedPacks returns the packs that may exist in the backend.
func (p *packer) landed() []packID {
	p.arrived.Lock()
	defer p.arrived.Unlock()
	return slices.Clone(p.tried)
}

// removePacks deletes the packer's packs. No other process may know about them yet.
func (p *packer) drop(ctx context.Context) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, b := range p.queue {
		<-b.done
	}
	p.queue = nil
	p.flying.Wait()
	return p.r.parallel(ctx, most, len(p.tried), func(i int) error {
		return p.r.place.Remove(ctx, p.tried[i].file())
	})
}
