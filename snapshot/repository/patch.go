package repository

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
)

// AddPatchedStream adds the parent's stream of the same name, cut or padded to size, with edits applied. next returns them in
// ascending order, and then io.EOF. Whatever the parent has lost becomes a hole, so the caller must compare the stream's root.
func (w *SnapshotWriter) AddPatchedStream(ctx context.Context, name string, size int64, next func() (Edit, error)) error {
	return w.addPart(SnapshotPart{Name: name, Size: size}, func() (Hash, error) {
		block := w.r.header.Block
		p := patcher{w: w, base: w.r.stream(ctx, SnapshotPart{}), size: size, next: next, block: make([]byte, block)}
		if w.parent != nil {
			old, _ := w.parent.Part(name)
			p.base = w.r.stream(ctx, old)
		}
		p.tree = newTreeBuilder(size, block, func(node []byte) (Hash, error) {
			h := hashOf(node)
			return h, w.storeBlock(h, node, kindTree)
		})
		err := p.advance(0)
		if err == nil && size > 0 {
			err = p.addNode(len(levelSizes(size, block))-1, 0)
		}
		if err != nil {
			return hole, err
		}
		return p.tree.root()
	})
}

// InheritAll adds all parts of the parent as they are, even if they are damaged.
func (w *SnapshotWriter) InheritAll() (err error) {
	if w.parent == nil {
		return fmt.Errorf("the parent snapshot: %w", ErrNotFound)
	}
	for _, part := range w.parent.Parts {
		err = errors.Join(err, w.addPart(part, func() (Hash, error) { return part.Root, nil }))
	}
	return err
}

// Parts returns the parts that have been added.
func (w *SnapshotWriter) Parts() []SnapshotPart {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.parts)
}

type patcher struct {
	w     *SnapshotWriter
	base  *SnapshotStreamReader
	size  int64
	tree  *treeBuilder
	block []byte
	next  func() (Edit, error)
	edit  Edit // the first that is not applied entirely; after the last, an empty one at the stream's end
	ended bool
}

// advance fetches the next edit if the current one ends at or before offset.
func (p *patcher) advance(offset int64) error {
	if p.ended || p.edit.End > offset {
		return nil
	}
	edit, err := p.next()
	switch {
	case err == io.EOF:
		p.ended, edit.Start, edit.End = true, p.size, p.size
	case err != nil:
		return err
	case edit.Start < p.edit.End || edit.End <= edit.Start || edit.End > p.size || edit.Data != nil && int64(len(edit.Data)) != edit.Len():
		return fmt.Errorf("an edit from %d to %d with %d bytes cannot follow offset %d of %d", edit.Start, edit.End, len(edit.Data), p.edit.End, p.size)
	}
	p.edit = edit
	return nil
}

// addNode adds a node of the new tree, or a block if level is 0. It descends only where an edit is.
func (p *patcher) addNode(level int, index int64) error {
	width := span(level) * int64(len(p.block))
	start, end := index*width, min((index+1)*width, p.size)
	if p.edit.Data == nil && p.edit.Start <= start && p.edit.End >= end {
		return errors.Join(p.tree.add(level, hole), p.advance(end))
	}
	if p.edit.Start >= end {
		if h, isKnown, err := p.unchanged(level, index, start, width); err != nil {
			return err
		} else if isKnown {
			return p.tree.add(level, h)
		}
	}
	if level == 0 {
		return p.addBlock(index, start, end)
	}
	for child := index * fanout; child*(width/fanout) < end; child++ {
		if err := p.addNode(level-1, child); err != nil {
			return err
		}
	}
	return nil
}

// unchanged returns the hash that a node without edits inherits from the base, if it can.
func (p *patcher) unchanged(level int, index, start, width int64) (_ Hash, isKnown bool, _ error) {
	base := p.base.tree
	if start >= base.size {
		return hole, true, nil
	}
	if level >= len(base.levels) || !sameRange(base.size, p.size, start+width) {
		return hole, false, nil
	}
	h, err := base.hashAt(p.base.ctx, level, index)
	if errors.Is(err, ErrDamaged) {
		return hole, true, nil
	}
	return h, h == hole || (level == 0 || !p.w.distrustParent) && p.w.hasBlock(h), err
}

func (p *patcher) addBlock(index, start, end int64) error {
	block := p.block[:end-start]
	clear(block)
	if start < p.base.Size() {
		old, err := p.base.blockAt(index)
		if err != nil && !errors.Is(err, ErrDamaged) {
			return err
		}
		copy(block, old)
	}
	for p.edit.Start < end {
		from, to := max(p.edit.Start, start), min(p.edit.End, end)
		if p.edit.Data == nil {
			clear(block[from-start : to-start])
		} else {
			copy(block[from-start:to-start], p.edit.Data[from-p.edit.Start:])
		}
		if p.edit.End > end {
			break
		}
		if err := p.advance(end); err != nil {
			return err
		}
	}
	h := hashOf(block)
	return errors.Join(p.w.keepAlive(p.base.ctx), p.w.storeBlock(h, block, kindData), p.tree.add(0, h))
}
