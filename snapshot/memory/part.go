package memory

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/bits"
	"math/rand/v2"

	"github.com/zeebo/xxh3"
)

// ErrPart says that a copy has only a part of the memory, and another one was asked for.
var ErrPart = errors.New("this part of the memory was not copied")

// Fingerprint tells whether the memory of a guest is still what somebody has kept, in units of 64 KiB:
// by 64 bits of a hash whose key nobody knows. It costs 128 KiB for each GiB.
type Fingerprint struct {
	seed  uint64
	units []uint64 // 0: nobody had touched it
}

func (d *Fingerprint) of(unit []byte) uint64 { return max(xxh3.HashSeed(unit, d.seed), 1) }

// Fingerprint is that of the memory which this is a copy of. before is that of the rest if the
// copy has only a part.
func (c *Content) Fingerprint(before *Fingerprint) *Fingerprint {
	d := &Fingerprint{seed: rand.Uint64(), units: make([]uint64, (c.Size()+unitSize-1)/unitSize)}
	if c.has != nil {
		d.seed = before.seed
		copy(d.units, before.units)
	}
	for i := range d.units {
		from := int64(i) * unitSize
		switch present := c.shadow.present[from/blockSize]; {
		case c.has != nil && !c.has.Has(uint64(from/PageSize)):
		case present:
			d.units[i] = d.of(c.shadow.data[from:min(from+unitSize, c.Size())])
		default:
			d.units[i] = 0
		}
	}
	return d
}

// Fits says whether it is that of so many bytes.
func (d *Fingerprint) Fits(size int64) bool {
	return int64(len(d.units)) == (size+unitSize-1)/unitSize
}

// NewPart returns a shadow of size bytes that shall have only what is other than the fingerprint says.
func NewPart(size int64, rest *Fingerprint) (*Shadow, error) {
	if !rest.Fits(size) {
		return nil, fmt.Errorf("the guest has %d bytes of memory and had another size: %w", size, ErrSize)
	}
	s, err := NewShadow(size)
	if err == nil {
		s.rest, s.has = rest, NewDelta(s.Pages())
	}
	return s, err
}

// bring copies those units of a block, of which pages are looked at, that are not as they were, and
// gives the pages that are still to be looked at: those of units that were copied before.
func (s *scan) bring(block, pages uint64) (left uint64) {
	has := &s.shadow.has.words[block]
	for n := range uint64(blockPages / unitPages) {
		unit := uint64(1<<unitPages-1) << (n * unitPages) & s.shadow.mask(block)
		if pages&unit == 0 || *has&unit != 0 {
			continue
		}
		first := block*blockPages + n*unitPages
		from, end := first*PageSize, min((first+unitPages)*PageSize, uint64(len(s.shadow.data)))
		number := uint64(bits.OnesCount64(unit))
		s.compared.Add(number)
		pages &^= unit
		if s.shadow.rest.of(s.live.data[from:end]) == s.shadow.rest.units[first/unitPages] {
			continue
		}
		*has |= unit
		s.delta.words[block] |= unit
		copy(s.shadow.data[from:end], s.live.data[from:end])
		s.changed.Add(number)
		if s.Only != nil && s.Only.words[block]&unit == 0 {
			s.missed.Add(number)
		}
	}
	return pages
}

// emptied is for a block that has no memory: its units are zero, and may not have been.
func (s *Shadow) emptied(block uint64) {
	for n := range uint64(blockPages / unitPages) {
		if i := block*blockPages/unitPages + n; i < uint64(len(s.rest.units)) && s.rest.units[i] != 0 {
			s.has.words[block] |= uint64(1<<unitPages-1) << (n * unitPages) & s.mask(block)
		}
	}
}

// KeepPart is Keep for a shadow that has only those pages of an image that may have changed, and
// what is read with them.
func (s *Shadow) KeepPart(live *Image, changed *Delta) (*Content, error) {
	if err := s.outline(live); err != nil {
		return nil, err
	}
	content, err := s.Keep()
	if err == nil {
		changed.Widen()
		content.has = changed
	}
	return content, err
}

// outline notes which blocks have memory, as far as nobody has looked at them.
func (s *Shadow) outline(live *Image) error {
	for block := uint64(0); block < uint64(len(s.present)); block++ {
		next, err := live.nextData(block)
		if err != nil {
			return err
		}
		if next == math.MaxUint64 {
			return nil
		}
		block = next
		s.present[block] = true
	}
	return nil
}

// CopyPart makes another shadow that has only these pages, and those that are read with them.
func (s *Shadow) CopyPart(ctx context.Context, changed *Delta) (*Content, error) {
	if err := s.acquire(); err != nil {
		return nil, fmt.Errorf("copy a part of a shadow: %w", err)
	}
	defer s.release()
	changed.Widen()
	other, err := NewShadow(s.Size())
	if err != nil {
		return nil, err
	}
	copy(other.present, s.present)
	for run := range changed.Runs() {
		if err := ctx.Err(); err != nil {
			return nil, errors.Join(err, other.Close())
		}
		for run.Count > 0 { // what nobody has touched stays so
			block := run.First / blockPages
			part := min(run.Count, (block+1)*blockPages-run.First)
			if s.present[block] {
				from, end := run.First*PageSize, (run.First+part)*PageSize
				copy(other.data[from:end], s.data[from:end])
			}
			run.First, run.Count = run.First+part, run.Count-part
		}
	}
	content, err := other.Keep()
	if err != nil {
		return nil, errors.Join(err, other.Close())
	}
	content.has = changed
	return content, nil
}
