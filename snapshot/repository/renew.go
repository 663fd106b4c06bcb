package repository

import "io"

// Renewed is a target that has something already.
type Renewed interface {
	io.ReaderAt
	Target
	// Has says whether there may be anything but zeroes from from to before end. Where data ends is not
	// asked for: to find that, a tmpfs looks at every page.
	Has(from, end int64) (bool, error)
}

// Renew makes a target, which is no shorter, have this stream. It may differ in these extents, nil: in
// all. Then blocks that it has already are read there, and nothing is written for them.
func (s *Stream) Renew(to Renewed, only Extents) error {
	if only != nil {
		return s.WriteTo(to, only)
	}
	return s.pieces(Extents{{0, s.tree.size}}, func(s *Stream, from, end int64, buf []byte) error {
		if end-from > int64(len(buf)) { // a long hole
			return to.Punch(from, end-from)
		}
		has, err := to.Has(from, end)
		if err != nil {
			return err
		}
		if !has {
			return s.write(to, from, end, buf)
		}
		return s.renew(to, from, end, buf)
	})
}

func (s *Stream) renew(to Renewed, from, end int64, buf []byte) error {
	if _, err := to.ReadAt(buf[:end-from], from); err != nil {
		return err
	}
	block := int64(s.tree.block)
	for at := from; at < end; at += block {
		has := buf[at-from : min(at+block, end)-from]
		name, err := s.tree.name(s.ctx, 0, at/block)
		if err == nil && hashOf(has) != name {
			err = s.write(to, at, at+int64(len(has)), has)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
