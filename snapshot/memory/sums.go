package memory

import (
	"bytes"
	"math/rand/v2"
	"sync"

	"github.com/zeebo/xxh3"
)

// sums are hashes of a shadow's pages, of 64 bits, with a key that nobody knows; 0: not known.
// Without a Dirty every pause looks at all of the memory, and that takes as long as memory takes
// to be read: with them the shadow is left out. They are right as long as only compare writes to
// it.
type sums []uint64

var sumKey = rand.Uint64()

// hashers have the key spread out already, which is a fifth of the work for a page.
var hashers = sync.Pool{New: func() any { return xxh3.NewSeed(sumKey) }}

func sumOf(page []byte) uint64 {
	h := hashers.Get().(*xxh3.Hasher)
	h.Reset()
	_, _ = h.Write(page) // never fails
	sum := h.Sum64()
	hashers.Put(h)
	return max(sum, 1)
}

// note takes in what a page is from here on.
func (s sums) note(page uint64, content []byte) {
	if s != nil {
		s[page] = sumOf(content)
	}
}

// same tells whether a page is as the shadow has it, which is was.
func (s *Shadow) same(page uint64, live, was []byte) bool {
	if s.sums == nil {
		return bytes.Equal(live, was)
	}
	if known := s.sums[page]; known != 0 {
		return known == sumOf(live)
	}
	if !bytes.Equal(live, was) {
		return false
	}
	s.sums.note(page, was)
	return true
}

// sum begins to keep hashes: from here on every look compares everything. A shadow of a part
// has its own.
func (s *Shadow) sum() {
	if s.rest == nil {
		s.sums = make(sums, s.Pages())
	}
}
