package memory

import (
	"fmt"
	"iter"
	"math/bits"
)

// PageSet is a set of page numbers. It is a two-level bitmap, so the cost of its operations depends
// on its content rather than on the guest's RAM size. It is not safe for concurrent use.
type PageSet struct {
	pages   uint64
	count   uint64
	words   []uint64 // one word per block
	summary []uint64 // one bit per non-zero word
}

// NewPageSet returns an empty set for an image with the given number of pages.
func NewPageSet(pages uint64) *PageSet {
	blocks := (pages + blockPages - 1) / blockPages
	return &PageSet{pages: pages, words: make([]uint64, blocks), summary: make([]uint64, (blocks+63)/64)}
}

// PageRun is a range of consecutive pages.
type PageRun struct {
	First, Count uint64
}

// Len returns the number of pages in the set.
func (d *PageSet) Len() uint64 { return d.count }

// Has reports whether page is in the set.
func (d *PageSet) Has(page uint64) bool {
	return page < d.pages && d.words[page/blockPages]&(1<<(page%blockPages)) != 0
}

// mask returns a word with one bit set for each page of a block. The last block may be short.
func (d *PageSet) mask(block uint64) uint64 { return lowBits(d.pages - block*blockPages) }

func lowBits(n uint64) uint64 { return 1<<min(n, 64) - 1 }

// put adds pages of one block to the set. pages has one bit per page.
func (d *PageSet) put(block, pages uint64) {
	if pages &^= d.words[block]; pages != 0 {
		d.words[block] |= pages
		d.summary[block/64] |= 1 << (block % 64)
		d.count += uint64(bits.OnesCount64(pages))
	}
}

// take removes the pages of one block from the set and returns them, one bit per page.
func (d *PageSet) take(block uint64) uint64 {
	pages := d.words[block]
	d.words[block] = 0
	d.summary[block/64] &^= 1 << (block % 64)
	d.count -= uint64(bits.OnesCount64(pages))
	return pages
}

// next returns the first block at or after from that has pages.
func (d *PageSet) next(from uint64) (block uint64, found bool) {
	for i := from / 64; i < uint64(len(d.summary)); i++ {
		word := d.summary[i]
		if i == from/64 {
			word &^= lowBits(from % 64)
		}
		if word != 0 {
			return i*64 + uint64(bits.TrailingZeros64(word)), true
		}
	}
	return 0, false
}

// blocks yields each non-empty block and its page bits, in ascending order.
func (d *PageSet) blocks() iter.Seq2[uint64, uint64] {
	return func(yield func(uint64, uint64) bool) {
		for block, found := d.next(0); found && yield(block, d.words[block]); {
			block, found = d.next(block + 1)
		}
	}
}

// Reset empties the set.
func (d *PageSet) Reset() {
	for block := range d.blocks() {
		d.take(block)
	}
}

// Add adds the pages of run. It fails with ErrOutOfRange if the run exceeds the image.
func (d *PageSet) Add(run PageRun) error {
	if run.Count > d.pages || run.First > d.pages-run.Count {
		return fmt.Errorf("pages %d+%d of %d: %w", run.First, run.Count, d.pages, ErrOutOfRange)
	}
	for page, end := run.First, run.First+run.Count; page < end; page = (page/blockPages + 1) * blockPages {
		d.put(page/blockPages, lowBits(end-page)<<(page%blockPages))
	}
	return nil
}

// Merge adds the pages of another set of the same image.
func (d *PageSet) Merge(other *PageSet) {
	for block, pages := range other.blocks() {
		d.put(block, pages)
	}
}

// Runs yields the pages as maximal runs, in ascending order.
func (d *PageSet) Runs() iter.Seq[PageRun] {
	return func(yield func(PageRun) bool) {
		var run PageRun
		for block, pages := range d.blocks() {
			for first, count := range runsOf(pages) {
				if first += block * blockPages; run.First+run.Count != first {
					if run.Count > 0 && !yield(run) {
						return
					}
					run = PageRun{First: first}
				}
				run.Count += count
			}
		}
		if run.Count > 0 {
			yield(run)
		}
	}
}

// runsOf yields the position and length of each run of set bits.
func runsOf(word uint64) iter.Seq2[uint64, uint64] {
	return func(yield func(uint64, uint64) bool) {
		for word != 0 {
			first := uint64(bits.TrailingZeros64(word))
			count := uint64(bits.TrailingZeros64(^(word >> first)))
			if !yield(first, count) {
				return
			}
			word &^= lowBits(count) << first
		}
	}
}

// bitsOf yields the positions of the set bits.
func bitsOf(word uint64) iter.Seq[uint64] {
	return func(yield func(uint64) bool) {
		for ; word != 0 && yield(uint64(bits.TrailingZeros64(word))); word &= word - 1 {
		}
	}
}

// unitPages is the number of pages in 64 KiB, the unit in which a snapshot repository stores
// memory.
const unitPages = 16

// widenToUnits extends a block's page bitmap so that it covers complete 64 KiB units.
func widenToUnits(pages uint64) uint64 {
	for unit := lowBits(unitPages); unit != 0; unit <<= unitPages {
		if pages&unit != 0 {
			pages |= unit
		}
	}
	return pages
}
