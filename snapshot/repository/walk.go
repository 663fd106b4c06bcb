package repository

import "context"

// walker visits every block that snapshots reference, including tree nodes, and visits each node
// once. A damaged node ends the walk, because the blocks below it are unknown.
type walker struct {
	r       *Repository
	visited map[visitKey]struct{}
	each    func(h Hash, length, kind int)
}

// visitKey identifies a visited hash tree node. The hash alone is not enough, because the same
// bytes can be a node at different tree levels, or a data block.
type visitKey struct {
	h             Hash
	level, length int
}

func (r *Repository) newWalker(each func(h Hash, length, kind int)) *walker {
	return &walker{r: r, visited: map[visitKey]struct{}{}, each: each}
}

func (w *walker) part(ctx context.Context, p SnapshotPart) error {
	t := w.r.tree(p.Root, p.Size)
	return w.node(ctx, t, len(t.levels)-1, 0, p.Root)
}

func (w *walker) node(ctx context.Context, t *tree, level int, index int64, h Hash) error {
	size := nodeSize(t.levels, level, index)
	key := visitKey{h, level, size}
	if _, seen := w.visited[key]; seen || h == hole || size == 0 {
		return nil
	}
	w.each(h, size, kindTree)
	node, err := w.r.block(ctx, h, size)
	if err != nil {
		return err
	}
	for i := int64(0); len(node) > 0; i, node = i+1, node[hashSize:] {
		child, at := Hash(node), index*fanout+i
		if level > 1 {
			err = w.node(ctx, t, level-1, at, child)
		} else if child != hole {
			w.each(child, t.blockLength(at), kindData)
		}
		if err != nil {
			return err
		}
	}
	w.visited[key] = struct{}{}
	return nil
}
