package work

import (
	"encoding/binary"
	"fmt"
)

// PageSize is the size of a page of guest memory.
const PageSize = 4096

// SelfCheckingMemory is a buffer whose pages are rewritten round-robin. A page's expected content
// is derived from the guest's BootID, the page number and the total number of pages written, so a
// page from another point in time is detected.
type SelfCheckingMemory struct {
	token   BootID
	bytes   []byte
	pages   uint64
	written uint64 // pages rewritten since the start
	next    uint64 // the page that VerifyPages checks next
}

// NewSelfCheckingMemory fills the given buffer with its initial content. The buffer must consist of
// one or more whole pages.
func NewSelfCheckingMemory(token BootID, buffer []byte) *SelfCheckingMemory {
	m := &SelfCheckingMemory{token: token, bytes: buffer, pages: uint64(len(buffer) / PageSize)}
	for page := range m.pages {
		fillPage(m.page(page), token, page, 0)
	}
	return m
}

// DirtyPages verifies and then rewrites the next n pages.
func (m *SelfCheckingMemory) DirtyPages(n int) error {
	for range n {
		page := m.written % m.pages
		if err := m.check(page); err != nil {
			return err
		}
		fillPage(m.page(page), m.token, page, generation(page, m.pages, m.written)+1)
		m.written++
	}
	return nil
}

// VerifyPages verifies the next n pages round-robin, so that every page is checked periodically.
func (m *SelfCheckingMemory) VerifyPages(n int) error {
	for range n {
		if err := m.check(m.next); err != nil {
			return err
		}
		m.next = (m.next + 1) % m.pages
	}
	return nil
}

// SampleForHashChain returns the 32 bytes of memory that the workload's next step adds to its hash
// chain. Their position is derived from previous, the chain's current value.
func (m *SelfCheckingMemory) SampleForHashChain(previous ChainHash) MemorySample {
	page, offset := samplePosition(previous, m.pages)
	return MemorySample(m.page(page)[offset:])
}

func (m *SelfCheckingMemory) page(page uint64) []byte {
	return m.bytes[page*PageSize:][:PageSize]
}

func (m *SelfCheckingMemory) check(page uint64) error {
	age := generation(page, m.pages, m.written)
	seed := seed(m.token, page, age)
	bytes := m.page(page)
	for i := 0; i < PageSize; i += 8 {
		if have, want := binary.LittleEndian.Uint64(bytes[i:]), word(seed, i); have != want {
			return fmt.Errorf("memory page %d, byte %d: holds %016x, should hold %016x (rewrite %d of the page)", page, i, have, want, age)
		}
	}
	return nil
}

// expectedSample computes what SampleForHashChain must return if the memory is intact. pages is the
// size of the memory, and written is the total number of page writes so far.
func expectedSample(token BootID, previous ChainHash, pages, written uint64) MemorySample {
	var s MemorySample
	page, offset := samplePosition(previous, pages)
	seed := seed(token, page, generation(page, pages, written))
	for i := 0; i < len(s); i += 8 {
		binary.LittleEndian.PutUint64(s[i:], word(seed, offset+i))
	}
	return s
}

// samplePosition derives the position of the next memory sample from the hash chain, which makes
// the position unpredictable. A sample is 32 bytes long and aligned.
func samplePosition(c ChainHash, pages uint64) (page uint64, offset int) {
	page = binary.LittleEndian.Uint64(c[:]) % pages
	offset = int(binary.LittleEndian.Uint64(c[8:]) % (PageSize / 32) * 32)
	return page, offset
}

// generation returns how often a page has been rewritten. written is the total number of
// round-robin page writes so far.
func generation(page, pages, written uint64) uint64 {
	return (written + pages - 1 - page) / pages
}

func fillPage(bytes []byte, token BootID, page, generation uint64) {
	seed := seed(token, page, generation)
	for i := 0; i < PageSize; i += 8 {
		binary.LittleEndian.PutUint64(bytes[i:], word(seed, i))
	}
}

func seed(token BootID, page, generation uint64) uint64 {
	s := mix(binary.LittleEndian.Uint64(token[:]) + page)
	return mix(s^binary.LittleEndian.Uint64(token[8:])) ^ mix(generation)
}

func word(seed uint64, offset int) uint64 { return mix(seed + uint64(offset)) }

// mix is the splitmix64 finalizer, which is cheap even under emulation.
func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
