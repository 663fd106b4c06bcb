package repository

import "context"

// walker visits every block that snapshots reference, including tree nodes, and visits each node
// once. A damaged node ends the walk, because the blocks below it are unknown.
type walker struct {
	r     *Repository
	lists map[listKey]struct{}
	each  func(h Hash, length, kind int)
}

// visitKey includes the level and the length, because a data block may have the same content as a
// tree node.
type listKey struct {
	h             Hash
	level, length int
}

func (r *Repository) walker(each func(h Hash, length, kind int)) *walker {
	return &walker{r: r, lists: map[listKey]struct{}{}, each: each}
}

func (w *walker) part(ctx context.Context, p Part) error {
	t := w.r.tree(p.Root, p.Size)
	return w.node(ctx, t, len(t.levels)-1, 0, p.Root)
}

func (w *walker) node(ctx context.Context, t *tree, level int, index int64, h Hash) error {
	size := nodeSize(t.levels, level, index)
	key := listKey{h, level, size}
	if _, seen := w.lists[key]; seen || h == hole || size == 0 {
		return nil
	}
	w.each(h, size, ofList)
	node, err := w.r.block(ctx, h, size)
	if err != nil {
		return err
	}
	for i := int64(0); len(node) > 0; i, node = i+1, node[hashSize:] {
		child, at := Hash(node), index*fan+i
		if level > 1 {
			err = w.node(ctx, t, level-1, at, child)
		} else if child != hole {
			w.each(child, t.length(at), ofStream)
		}
		if err != nil {
			return err
		}
	}
	w.lists[key] = struct{}{}
	return nil
}
