package mirror

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"
)

// ResyncBitmapFileOptions configure a guest's dirty map, the file that preserves the resync bitmap
// across agent restarts.
type ResyncBitmapFileOptions struct {
	// Path is the map file, preferably on a tmpfs. If it is empty, the bitmap is kept only in
	// memory.
	Path string
	// QEMUInstanceID identifies the host's current boot and the guest's QEMU process. A file that was
	// written for another boot or process is never loaded.
	QEMUInstanceID string
	// ReuseExistingFile reuses the map of a previous agent if it is intact and matches the guest, epoch,
	// instance and disks. Set it only if QEMU's mirror jobs have run without interruption since
	// that agent wrote the map.
	ReuseExistingFile bool
}

// The file consists of blocks that are always written in full: a header, then the bitmap of each
// disk. Every block has a checksum. A bitmap block with a bad checksum is treated as all dirty, and
// a bad header invalidates the map.
const (
	blockSize      = 512
	blockWords     = (blockSize - 8) / 8 // 4032 chunks, 252 MiB of a disk
	mapMagic       = "vmdirty1"
	maxIdentityLen = 64 // longest replica identity, in bytes
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// dirtyMap is the file copy of the resync bitmap, which lets a restarted agent avoid a full resync.
// A nil dirtyMap stores nothing. It is guarded by Replicator.mu.
type dirtyMap struct {
	file      *os.File
	path      string
	digest    [sha256.Size]byte
	base      []int64 // first block of each disk
	blocks    int64
	invalid   bool // the file must not be used any more
	suspended bool // the header is erased, so the file is unusable until resume is called
}

// openDirtyMap opens the file that stores a guest's resync bitmap. If o.Load is set, it also
// returns the bitmap words that a previous agent left for each disk, and the identity of the
// replica that they apply to. If there is no usable file, words is nil and the new file marks
// everything dirty.
func openDirtyMap(o ResyncBitmapFileOptions, guest string, epoch uint64, disks []Disk) (_ *dirtyMap, words [][]uint64, replica []byte, err error) {
	if o.Path == "" {
		return nil, nil, nil, nil
	}
	m := &dirtyMap{path: o.Path, blocks: 1}
	digest := sha256.New()
	fmt.Fprintf(digest, "%q %d %q", guest, epoch, o.QEMUInstanceID)
	for _, d := range disks {
		fmt.Fprintf(digest, " %q %d", d.Name, d.Size)
		m.base = append(m.base, m.blocks)
		m.blocks += int64((wordsOf(d.Size) + blockWords - 1) / blockWords)
	}
	digest.Sum(m.digest[:0])
	if o.ReuseExistingFile {
		if words, replica = m.load(disks); words != nil {
			return m, words, replica, nil
		}
	}
	// The previous agent's file must be gone even if a later step fails.
	if err := os.Remove(o.Path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, nil, nil, fmt.Errorf("remove an old dirty map: %w", err)
	}
	if err := m.create(disks); err != nil {
		return nil, nil, nil, errors.Join(fmt.Errorf("create the dirty map %s: %w", o.Path, err), m.invalidate())
	}
	return m, nil, nil, nil
}

// load reads the map. It returns nil if the map is unusable.
func (m *dirtyMap) load(disks []Disk) (words [][]uint64, replica []byte) {
	file, err := os.OpenFile(m.path, os.O_RDWR, 0)
	if err != nil {
		return nil, nil
	}
	raw := make([]byte, m.blocks*blockSize)
	info, err := file.Stat()
	if err == nil && info.Size() == int64(len(raw)) {
		_, err = file.ReadAt(raw, 0)
	}
	replica, ok := m.parseHeader(raw[:blockSize])
	if err != nil || !ok {
		file.Close()
		return nil, nil
	}
	m.file = file
	for i, d := range disks {
		all := make([]uint64, wordsOf(d.Size))
		for word := range all {
			block := m.base[i] + int64(word/blockWords)
			at := raw[block*blockSize:][:blockSize]
			if !hasValidChecksum(at, block) {
				all[word] = ^uint64(0)
				continue
			}
			all[word] = binary.LittleEndian.Uint64(at[8+word%blockWords*8:])
		}
		words = append(words, all)
	}
	return words, replica
}

func (m *dirtyMap) create(disks []Disk) (err error) {
	if m.file, err = os.OpenFile(m.path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600); err != nil {
		return err
	}
	// Preallocate the file so that later writes cannot run out of space.
	if err := unix.Fallocate(int(m.file.Fd()), 0, 0, m.blocks*blockSize); err != nil && !errors.Is(err, unix.EOPNOTSUPP) {
		return err
	}
	for i, d := range disks {
		all := make([]uint64, wordsOf(d.Size))
		for word := range all {
			all[word] = ^uint64(0)
		}
		if err := m.write(i, all, 0, len(all)); err != nil {
			return err
		}
	}
	return m.writeHeader(nil)
}

// store writes words [from, to) of a disk's bitmap. If the write fails, store invalidates the map
// so that the next agent cannot load it. It returns an error only if the invalidation fails too.
func (m *dirtyMap) store(disk int, dirty []uint64, from, to int) error {
	if m == nil {
		return nil
	}
	if m.invalid {
		return m.invalidate()
	}
	if err := m.write(disk, dirty, from, to); err != nil {
		return m.invalidate()
	}
	return nil
}

// setReplica records the identity of the replica that the map applies to.
func (m *dirtyMap) setReplica(replica []byte) error {
	if m == nil || m.invalid || m.suspended {
		return nil
	}
	if err := m.writeHeader(replica); err != nil {
		return m.invalidate()
	}
	return nil
}

// suspend erases the file's header, so that a restarted agent cannot load the bitmap. Call it while
// QEMU's mirror jobs are stopped, because the bitmap then misses guest writes.
func (m *dirtyMap) suspend() error {
	if m == nil {
		return nil
	}
	m.suspended = true
	if !m.invalid {
		if _, err := m.file.WriteAt(make([]byte, blockSize), 0); err == nil {
			return nil
		}
	}
	return m.invalidate()
}

// resume rewrites the whole map and makes it loadable again.
func (m *dirtyMap) resume(w *resyncBitmap, replica []byte) error {
	if m == nil {
		return nil
	}
	for i, d := range w.disks {
		if err := m.store(i, d.dirty, 0, len(d.dirty)); err != nil {
			return err
		}
	}
	m.suspended = false
	return m.setReplica(replica)
}

func (m *dirtyMap) write(disk int, dirty []uint64, from, to int) error {
	for first := from / blockWords * blockWords; first < to; first += blockWords {
		block := m.base[disk] + int64(first/blockWords)
		var raw [blockSize]byte
		for i, word := range dirty[first:min(first+blockWords, len(dirty))] {
			binary.LittleEndian.PutUint64(raw[8+8*i:], word)
		}
		putChecksum(raw[:], block)
		if _, err := m.file.WriteAt(raw[:], block*blockSize); err != nil {
			return err
		}
	}
	return nil
}

// errStaleDirtyMap means that an incomplete map could be neither erased nor removed.
var errStaleDirtyMap = errors.New("cannot remove an incomplete dirty map")

// invalidate makes the map unusable for the next agent.
func (m *dirtyMap) invalidate() error {
	m.invalid = true
	if m.file == nil {
		return nil
	}
	var zeroes [blockSize]byte
	_, eraseErr := m.file.WriteAt(zeroes[:], 0)
	removeErr := os.Remove(m.path)
	if eraseErr != nil && removeErr != nil && !errors.Is(removeErr, fs.ErrNotExist) {
		return fmt.Errorf("%w: %w", errStaleDirtyMap, removeErr)
	}
	m.file.Close()
	m.file = nil
	return nil
}

// isStale reports whether the file misses writes but could not be invalidated, so that a restarted
// agent would still load it.
func (m *dirtyMap) isStale() bool { return m != nil && m.invalid && m.file != nil }

func (m *dirtyMap) close() {
	if m != nil && m.file != nil {
		m.file.Close()
		m.file = nil
		m.invalid = true
	}
}

func (m *dirtyMap) writeHeader(replica []byte) error {
	if len(replica) > maxIdentityLen {
		replica = nil
	}
	var raw [blockSize]byte
	rest := append(raw[:8], mapMagic...)
	rest = append(rest, m.digest[:]...)
	rest = append(rest, byte(len(replica)))
	_ = append(rest, replica...)
	putChecksum(raw[:], 0)
	_, err := m.file.WriteAt(raw[:], 0)
	return err
}

func (m *dirtyMap) parseHeader(raw []byte) (replica []byte, ok bool) {
	want := append([]byte(mapMagic), m.digest[:]...)
	if !hasValidChecksum(raw, 0) || !bytes.Equal(raw[8:8+len(want)], want) {
		return nil, false
	}
	rest := raw[8+len(want):]
	if int(rest[0]) > maxIdentityLen {
		return nil, false
	}
	return bytes.Clone(rest[1 : 1+rest[0]]), true
}

// putChecksum writes the checksum and the block number at the start of a block.
func putChecksum(raw []byte, block int64) {
	binary.LittleEndian.PutUint32(raw[4:], uint32(block))
	binary.LittleEndian.PutUint32(raw, crc32.Checksum(raw[4:], castagnoli))
}

func hasValidChecksum(raw []byte, block int64) bool {
	return binary.LittleEndian.Uint32(raw) == crc32.Checksum(raw[4:], castagnoli) && binary.LittleEndian.Uint32(raw[4:]) == uint32(block)
}
