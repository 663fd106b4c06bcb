package repository

import "vmctl/store/sparse"

// Holes returns the large all-zero ranges of the stream: those that span whole leaf nodes of its
// hash tree. It does not read the leaf nodes, so it omits smaller holes.
func (s *SnapshotStreamReader) Holes() (sparse.Ranges, error) {
	if s.tree.size == 0 {
		return nil, nil
	}
	return s.holes(nil, len(s.tree.levels)-1, 0)
}

// holes appends to found the all-zero ranges under the hash tree node with the given level and
// index.
func (s *SnapshotStreamReader) holes(found sparse.Ranges, level int, index int64) (sparse.Ranges, error) {
	t := s.tree
	h, err := t.hashAt(s.ctx, level, index)
	if err != nil {
		return nil, err
	}
	if h == hole {
		width := span(level) * int64(t.block)
		return found.Append(index*width, min((index+1)*width, t.size)), nil
	}
	for child := index * fanout; level > 1 && child < min((index+1)*fanout, t.levels[level-1]); child++ {
		if found, err = s.holes(found, level-1, child); err != nil {
			return nil, err
		}
	}
	return found, nil
}
