package store

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"os"
)

// bbolt maps its file and follows page numbers and offsets without validating them, so a damaged
// one crashes the process with a memory fault or unbounded recursion. verify walks the same
// structure with plain reads and checks every number before using it. It detects whatever could
// crash or mislead bbolt; leaked pages are harmless and ignored.

const (
	boltMagic   = 0xED0CDAED
	boltVersion = 2
	metaLen     = 64 // size of the fields after the page header
	headerLen   = 16
	elementLen  = 16

	flagBranch   = 0x01
	flagLeaf     = 0x02
	flagFreelist = 0x10
)

var byteOrder = binary.NativeEndian // bbolt writes pages in host byte order

// meta is the valid meta page with the highest transaction ID.
type meta struct {
	slot         int
	pageSize     uint32
	root         uint64
	freelist     uint64
	pages        uint64 // high-water mark: the first page never used
	txid         uint64
	otherDamaged bool // the other meta page is invalid
}

func verifyFile(f *os.File) (meta, error) {
	info, err := f.Stat()
	if err != nil {
		return meta{}, err
	}
	return verify(f, info.Size())
}

func verify(r io.ReaderAt, size int64) (meta, error) {
	m, err := readMeta(r, size)
	if err != nil {
		return meta{}, err
	}
	if m.pageSize != pageSize {
		return meta{}, fmt.Errorf("its page size is %d, not %d", m.pageSize, pageSize)
	}
	if m.pages < 4 || m.pages > uint64(size)/pageSize {
		return meta{}, fmt.Errorf("the file is truncated: it has %d bytes, but %d pages of %d bytes are in use", size, m.pages, pageSize)
	}
	w := &walker{r: r, pages: m.pages, seen: make([]bool, m.pages)}
	if err := w.tree(m.root, nil, nil, 0); err != nil {
		return meta{}, err
	}
	return m, w.freelist(m.freelist)
}

func readMeta(r io.ReaderAt, size int64) (meta, error) {
	if size == 0 {
		return meta{}, errors.New("the file is empty")
	}
	if size < 2*pageSize {
		return meta{}, fmt.Errorf("the file is truncated: %d bytes", size)
	}
	var best meta
	var bad []error
	for slot := range 2 {
		m, err := parseMeta(r, slot)
		if err != nil {
			bad = append(bad, fmt.Errorf("meta page %d: %w", slot, err))
		} else if len(bad) == slot || m.txid > best.txid {
			best = m
		}
	}
	if len(bad) == 2 {
		return meta{}, fmt.Errorf("neither meta page is valid: %w", errors.Join(bad...))
	}
	best.otherDamaged = len(bad) == 1
	return best, nil
}

// parseMeta reads one meta page. It must accept exactly what bbolt accepts, so that both choose the
// same of the two pages.
func parseMeta(r io.ReaderAt, slot int) (meta, error) {
	page := make([]byte, headerLen+metaLen)
	if _, err := r.ReadAt(page, int64(slot)*pageSize); err != nil {
		return meta{}, err
	}
	b := page[headerLen:]
	sum := fnv.New64a()
	sum.Write(b[:metaLen-8])
	switch {
	case byteOrder.Uint32(b) != boltMagic:
		return meta{}, errors.New("not a meta page")
	case byteOrder.Uint32(b[4:]) != boltVersion:
		return meta{}, fmt.Errorf("version %d", byteOrder.Uint32(b[4:]))
	case byteOrder.Uint64(b[metaLen-8:]) != sum.Sum64():
		return meta{}, errors.New("wrong checksum")
	}
	return meta{
		slot:     slot,
		pageSize: byteOrder.Uint32(b[8:]),
		root:     byteOrder.Uint64(b[16:]),
		freelist: byteOrder.Uint64(b[32:]),
		pages:    byteOrder.Uint64(b[40:]),
		txid:     byteOrder.Uint64(b[48:]),
	}, nil
}
