package repository

import (
	"bytes"
	"context"
	"io"
	"sync"
)

// A stream's blocks are named by a list of hashes. The list is cut into nodes, whose
// hashes are again a list, until there is one node: the root. Nodes are stored as
// blocks are, so that what two snapshots have in common is there once, and a part of a
// node's size of the stream that is the same is known to be by one comparison.
const fan = 256 // hashes a node

// shape is how many names each level has: blocks, lowest nodes, ..., 1.
func shape(size int64, block int) []int64 {
	levels := []int64{(size + int64(block) - 1) / int64(block)}
	for levels[len(levels)-1] > 1 || len(levels) == 1 {
		levels = append(levels, (levels[len(levels)-1]+fan-1)/fan)
	}
	return levels
}

// span returns the number of blocks under a full node of a level; 1 for level 0.
func span(level int) int64 {
	blocks := int64(1)
	for range level {
		blocks *= fan
	}
	return blocks
}

// sameRange reports whether a node that would end at byte end if it were full covers the same
// bytes in streams of sizes a and b. Only then can the two names be compared or exchanged.
func sameRange(a, b, end int64) bool { return a == b || end <= min(a, b) }

// builder makes a tree from the names of a stream's blocks, in order.
type builder struct {
	levels [][]byte // names that have no node yet
	store  func(node []byte) (Hash, error)
}

func newBuilder(size int64, block int, store func([]byte) (Hash, error)) *builder {
	return &builder{make([][]byte, len(shape(size, block))), store}
}

// add takes the next name of a level: 0 for a block, higher for a node. All lower levels must
// be empty.
func (b *builder) add(level int, h Hash) error {
	b.levels[level] = append(b.levels[level], h[:]...)
	if len(b.levels[level]) < fan*hashSize || level == len(b.levels)-1 {
		return nil
	}
	return b.node(level)
}

func (b *builder) node(level int) error {
	h, err := b.store(b.levels[level])
	if err != nil {
		return err
	}
	b.levels[level] = b.levels[level][:0]
	return b.add(level+1, h)
}

func (b *builder) root() (Hash, error) {
	top := len(b.levels) - 1
	for level := range top {
		if len(b.levels[level]) > 0 {
			if err := b.node(level); err != nil {
				return hole, err
			}
		}
	}
	if len(b.levels[top]) == 0 { // an empty stream
		return hole, nil
	}
	return Hash(b.levels[top]), nil
}

// tree reads the names of a stream's blocks.
type tree struct {
	r      *Repository
	root   Hash
	block  int
	size   int64
	levels []int64

	mu    sync.Mutex
	nodes map[nodeAt][]byte
}

type nodeAt struct {
	level int
	index int64
}

const mostNodes = 1024 // in memory, of 6 KiB

func (r *Repository) tree(root Hash, size int64) *tree {
	return &tree{r: r, root: root, block: r.header.Block, size: size, levels: shape(size, r.header.Block), nodes: map[nodeAt][]byte{}}
}

// name returns that of a block (level 0) or a node.
func (t *tree) name(ctx context.Context, level int, index int64) (Hash, error) {
	if level == len(t.levels)-1 {
		return t.root, nil
	}
	node, err := t.node(ctx, level+1, index/fan)
	if err != nil || node == nil {
		return hole, err
	}
	return Hash(node[index%fan*hashSize:]), nil
}

// node returns the names in one; nil if all are holes.
func (t *tree) node(ctx context.Context, level int, index int64) ([]byte, error) {
	at := nodeAt{level, index}
	t.mu.Lock()
	node, known := t.nodes[at]
	t.mu.Unlock()
	if known {
		return node, nil
	}
	h, err := t.name(ctx, level, index)
	if err != nil {
		return nil, err
	}
	if h != hole {
		if node, err = t.r.block(ctx, h, nodeSize(t.levels, level, index)); err != nil {
			return nil, err
		}
		node = bytes.Clone(node) // or it would hold its whole frame
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.nodes) >= mostNodes {
		clear(t.nodes)
	}
	t.nodes[at] = node
	return node, nil
}

// nodeSize is that of a node in bytes: all but the last of a level are full.
func nodeSize(levels []int64, level int, index int64) int {
	return int(min(fan, levels[level-1]-index*fan)) * hashSize
}

// length is that of a block in bytes.
func (t *tree) length(index int64) int {
	return int(min(int64(t.block), t.size-index*int64(t.block)))
}

// data returns the first run of blocks, at or after from, that are no holes; io.EOF if
// there is none. A run ends with its node at the latest.
func (t *tree) data(ctx context.Context, from int64) (start, end int64, err error) {
	for i := from; i < t.levels[0]; {
		// The highest node that contains block i and is a hole is skipped in one step.
		level := len(t.levels) - 1
		width := span(level)
		for ; level >= 1; level, width = level-1, width/fan {
			h, err := t.name(ctx, level, i/width)
			if err != nil {
				return 0, 0, err
			}
			if h == hole {
				break
			}
		}
		if level >= 1 {
			i = (i/width + 1) * width
			continue
		}
		node, err := t.node(ctx, 1, i/fan)
		if err != nil {
			return 0, 0, err
		}
		last := min((i/fan+1)*fan, t.levels[0])
		for ; i < last && Hash(node[i%fan*hashSize:]) == hole; i++ {
		}
		if i == last {
			continue
		}
		for start = i; i < last && Hash(node[i%fan*hashSize:]) != hole; i++ {
		}
		return start, i, nil
	}
	return 0, 0, io.EOF
}
