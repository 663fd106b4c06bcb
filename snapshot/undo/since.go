package undo

import "slices"

// since has the blocks that were written since a view that somebody has kept: who keeps a later
// one needs nothing else. Disk.mu guards it. What ends this process ends it.
type since struct {
	kept   string // name of the view; empty: there is none
	blocks blockSet
	taken  string // of the last view, which may be kept yet; empty: there is none
	later  blockSet
}

func (s *since) note(off, length int64) {
	if length == 0 {
		return
	}
	first, end := off/blockSize, (off+length+blockSize-1)/blockSize
	if s.kept != "" {
		s.blocks.add(first, end)
	}
	if s.taken != "" {
		s.later.add(first, end)
	}
}

// forget is for a disk that went back.
func (s *since) forget() { s.kept, s.taken = "", "" }

// Kept says that somebody has kept the view of this name: from now on what is written since then
// is known, and not what was since an earlier one.
func (d *Disk) Kept(name string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if s := &d.since; name != "" && s.taken == name {
		s.kept, s.blocks, s.taken, s.later = name, s.later, "", blockSet{}
	}
}

// LastKept is the name of the view that was kept last, if what has changed since is known.
func (d *Disk) LastKept() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.since.kept
}

// Span is the bytes from Start to before End.
type Span struct{ Start, End int64 }

// Changed is where the disk may differ from the view of that name, in order; false: it is not known.
func (d *Disk) Changed(name string) (spans []Span, known bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if name == "" || d.since.kept != name {
		return nil, false
	}
	return d.spans(d.since.blocks), true
}

// SinceView returns what was written since the marker of the last view, if that has this name.
func (d *Disk) SinceView(name string) (spans []Span, known bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if name == "" || d.since.taken != name {
		return nil, false
	}
	return d.spans(d.since.later), true
}

// spans returns the byte ranges of a set in ascending order.
func (d *Disk) spans(blocks blockSet) (spans []Span) {
	var regions []int64
	for region := range blocks {
		regions = append(regions, region)
	}
	slices.Sort(regions)
	for _, region := range regions {
		for block := region * regionBlocks; block < (region+1)*regionBlocks; block++ {
			if !blocks.has(block) {
				continue
			}
			start, end := block*blockSize, min((block+1)*blockSize, d.size)
			if last := len(spans) - 1; last >= 0 && spans[last].End == start {
				spans[last].End = end
			} else {
				spans = append(spans, Span{start, end})
			}
		}
	}
	return spans
}
