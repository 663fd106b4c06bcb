package repository

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"sync"
)

// frameCache has the frames that were read last. Who asks for one that another reads
// waits for that. The zero value is ready.
type frameCache struct {
	mu     sync.Mutex
	frames map[frameID]*list.Element
	order  list.List // of *cached, the last used first
	runs   map[packID]pace
}

type cached struct {
	location
	ready   chan struct{}
	content []byte
	err     error
}

// pace is how a pack is read: who reads one frame after the other gets more at a time, or
// a place that is far away would make him wait for each.
type pace struct {
	next  int64 // where the frames end that were read last
	ahead int
	run   int // bytes of content that were asked for one after the other
}

const (
	mostFrames = 32 // of a mebibyte
	mostAhead  = 7
	mostRuns   = 64
	leastRun   = frameSize / 2 // a shorter one says nothing of what comes next
)

// claim returns the frame if it is known, and whether the caller has to read it.
func (c *frameCache) claim(l location) (f *cached, ours bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if element, known := c.frames[l.frameID]; known {
		c.order.MoveToFront(element)
		return element.Value.(*cached), false
	}
	f = &cached{location: l, ready: make(chan struct{})}
	if c.frames == nil {
		c.frames = map[frameID]*list.Element{}
	}
	c.frames[l.frameID] = c.order.PushFront(f)
	for len(c.frames) > mostFrames {
		c.remove(c.order.Back())
	}
	return f, true
}

// ahead says how many frames to read after one that is not here, and how long the run is with it.
func (c *frameCache) ahead(l location) (next pace) {
	c.mu.Lock()
	defer c.mu.Unlock()
	next.run = l.raw
	if last, known := c.runs[l.pack]; known && last.next == l.frameID.at {
		if next.run = min(next.run+last.run, leastRun); last.run >= leastRun {
			next.ahead = min(2*last.ahead+1, mostAhead)
		}
	}
	return next
}

// read remembers which frames were read last.
func (c *frameCache) read(last location, run pace) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.runs == nil || len(c.runs) >= mostRuns {
		c.runs = map[packID]pace{}
	}
	run.next = last.frameID.at + int64(last.stored)
	c.runs[last.pack] = run
}

// settle says what a claimed frame has, or why it could not be read: the next one tries
// again.
func (c *frameCache) settle(f *cached, content []byte, err error) {
	f.content, f.err = content, err
	if err != nil {
		c.mu.Lock()
		if element := c.frames[f.frameID]; element != nil && element.Value == f {
			c.remove(element)
		}
		c.mu.Unlock()
	}
	close(f.ready)
}

// remove is called with c.mu held.
func (c *frameCache) remove(element *list.Element) {
	c.order.Remove(element)
	delete(c.frames, element.Value.(*cached).frameID)
}

// Reread has the next reads of blocks go to the place, and not to what is in memory.
func (r *Repository) Reread() {
	r.frames.mu.Lock()
	defer r.frames.mu.Unlock()
	clear(r.frames.frames)
	r.frames.order.Init()
}

// frame returns a frame's content, which nobody may change.
func (r *Repository) frame(ctx context.Context, l location) ([]byte, error) {
	for {
		f, ours := r.frames.claim(l)
		if ours {
			r.read(ctx, f)
		}
		select {
		case <-f.ready:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		if ours || !errors.Is(f.err, context.Canceled) && !errors.Is(f.err, context.DeadlineExceeded) {
			return f.content, f.err
		}
		// The one who read it has given up: that is not our failure.
	}
}

// read reads a frame that was claimed, and those after it that are likely to be wanted.
func (r *Repository) read(ctx context.Context, first *cached) {
	claimed, length := []*cached{first}, int64(first.stored)
	run := r.frames.ahead(first.location)
	if run.ahead > 0 {
		r.mu.RLock()
		following := r.table.following(first.location, run.ahead)
		r.mu.RUnlock()
		for _, l := range following {
			f, ours := r.frames.claim(l)
			if !ours {
				break
			}
			claimed, length = append(claimed, f), length+int64(l.stored)
		}
	}
	r.frames.read(claimed[len(claimed)-1].location, run)
	data, err := get(ctx, r.place, first.pack.file(), first.frameID.at, length)
	var decoding sync.WaitGroup // takes no thread: who reads may have one already
	for _, f := range claimed {
		part := data[:min(len(data), f.stored):min(len(data), f.stored)]
		data = data[len(part):]
		err := err
		if len(claimed) > 1 && errors.Is(err, ErrDamaged) { // the bad sector may be another frame's
			part, err = get(ctx, r.place, f.pack.file(), f.frameID.at, int64(f.stored))
		}
		if err != nil {
			r.frames.settle(f, nil, err)
			continue
		}
		decoding.Go(func() {
			content, err := r.openFrame(part, f.location)
			r.frames.settle(f, content, err)
		})
	}
	decoding.Wait()
}

// openFrame returns the content of a frame, perhaps in the memory of data.
func (r *Repository) openFrame(data []byte, l location) ([]byte, error) {
	f, err := r.box.file(l.pack.file())
	if err != nil {
		return nil, err
	}
	if len(data) != l.stored {
		return nil, fmt.Errorf("%w: pack %s ends early", ErrDamaged, l.pack)
	}
	content, err := f.open(data, l.frameID.at)
	if err != nil {
		return nil, err
	}
	if l.packed {
		if content, err = r.decoder.DecodeAll(content, make([]byte, 0, l.raw)); err != nil {
			return nil, fmt.Errorf("%w: pack %s at %d: %w", ErrDamaged, l.pack, l.frameID.at, err)
		}
	}
	if len(content) != l.raw {
		return nil, fmt.Errorf("%w: pack %s at %d has %d bytes, not %d", ErrDamaged, l.pack, l.frameID.at, len(content), l.raw)
	}
	return content, nil
}

// block returns a block of this length, which nobody may change. It takes the first copy
// that is right, and looks for new ones if there is none: a prune may have moved it.
func (r *Repository) block(ctx context.Context, h Hash, length int) ([]byte, error) {
	var failed error
	for again := range 3 {
		var err error
		switch {
		case again == 1:
			err = r.load(ctx)
		case again == 2 && failed == nil: // no index has it
			err = r.search(ctx)
		case again == 2:
			continue
		}
		if err != nil {
			return nil, errors.Join(failed, err)
		}
		r.mu.RLock()
		copies := r.table.locate(h)
		r.mu.RUnlock()
		for _, l := range copies {
			data, err := r.copyOf(ctx, h, l)
			if err == nil && len(data) != length {
				return nil, fmt.Errorf("%w: block %x has %d bytes, not %d", ErrDamaged, h[:4], len(data), length)
			}
			if err == nil {
				return data, nil
			}
			if !errors.Is(err, ErrDamaged) && !errors.Is(err, ErrNotFound) {
				return nil, err
			}
			failed = errors.Join(failed, err)
		}
	}
	if failed == nil {
		failed = errors.New("no pack has it")
	}
	return nil, fmt.Errorf("%w: block %x cannot be read: %w", ErrDamaged, h[:4], failed)
}

// copyOf reads one copy of a block.
func (r *Repository) copyOf(ctx context.Context, h Hash, l location) ([]byte, error) {
	content, err := r.frame(ctx, l)
	if err != nil {
		return nil, err
	}
	data := content[l.at : l.at+l.length : l.at+l.length]
	if hashOf(data) != h {
		return nil, fmt.Errorf("%w: pack %s has something else in place of block %x", ErrDamaged, l.pack, h[:4])
	}
	return data, nil
}
