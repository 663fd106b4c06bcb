package repository

import (
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"strings"
)

// A pack file consists of frames, a directory, and a tail that holds the directory's length. A
// frame is a run of consecutive blocks that are compressed together; compressing blocks
// individually would take about 10% more space.
const (
	frameSize    = 1 << 20            // content size at which a frame is finished
	maxFrameSize = frameSize * 2      // hard limit
	packSize     = 16 << 20           // size at which a pack is finished
	maxPackSize  = packSize + 8<<20   // hard limit
	tailSize     = 4 + len(packMagic) // the tail holds the directory's stored length and packMagic
	packMagic    = "vmctlpk1"
)

type packID [16]byte

func newPackID() (id packID) {
	_, _ = rand.Read(id[:]) // never fails
	return id
}

func (id packID) String() string { return hex.EncodeToString(id[:]) }

// file returns the pack's file name in the backend.
func (id packID) file() string {
	name := id.String()
	return packsDir + name[:1] + "/" + name
}

// parsePack returns the ID in a pack's file name. ok is false for any other file.
func parsePack(file string) (id packID, ok bool) {
	name := file[strings.LastIndexByte(file, '/')+1:]
	if !isValidID(name) {
		return id, false
	}
	_, err := hex.Decode(id[:], []byte(name))
	return id, err == nil && id.file() == file
}

// frame describes a frame in a pack's directory.
type frame struct {
	stored     int  // size in the pack
	raw        int  // size of the content
	compressed bool // with zstd
	blocks     []block
}

type block struct {
	hash   Hash
	length int
}

// appendFrame appends the encoded description of a frame to a pack's block directory.
func appendFrame(directory []byte, f frame) []byte {
	kind := uint64(0)
	if f.compressed {
		kind = 1
	}
	directory = binary.AppendUvarint(directory, uint64(f.stored))
	directory = binary.AppendUvarint(directory, kind)
	directory = binary.AppendUvarint(directory, uint64(len(f.blocks)))
	for _, b := range f.blocks {
		directory = binary.AppendUvarint(append(directory, b.hash[:]...), uint64(b.length))
	}
	return directory
}

// parseDirectory calls the callback for every frame in the directory of a pack of size bytes. The
// callback must not retain f.blocks.
func parseDirectory(directory []byte, size int64, each func(f frame, at int64)) error {
	d := decoder{data: directory, bad: size > maxPackSize}
	var blocks []block
	for at := int64(0); len(d.data) > 0 && !d.bad; {
		f := frame{stored: d.number(maxFrameSize + envelopeOverhead), compressed: d.number(1) == 1}
		count := d.number(len(d.data) / (hashSize + 1))
		blocks = blocks[:0]
		for range count {
			b := block{hash: Hash(d.bytes(hashSize)), length: d.number(maxBlockSize)}
			d.bad = d.bad || b.length == 0
			f.raw += b.length
			blocks = append(blocks, b)
		}
		f.blocks = blocks
		if d.bad = d.bad || count == 0 || f.raw > maxFrameSize || at+int64(f.stored) > size; d.bad {
			break
		}
		each(f, at)
		at += int64(f.stored)
	}
	if d.bad {
		return fmt.Errorf("%w: malformed pack directory", ErrDamaged)
	}
	return nil
}

// decoder reads values from the front of data. The first invalid value sets bad and ends the input.
type decoder struct {
	data []byte
	bad  bool
}

func (d *decoder) number(limit int) int {
	n, length := binary.Uvarint(d.data)
	if length <= 0 || n > uint64(limit) {
		d.bad, d.data = true, nil
		return 0
	}
	d.data = d.data[length:]
	return int(n)
}

// bytes returns the next n bytes, or n zero bytes if the input is too short.
func (d *decoder) bytes(n int) []byte {
	if len(d.data) < n {
		d.bad, d.data = true, nil
		return make([]byte, n)
	}
	taken := d.data[:n]
	d.data = d.data[n:]
	return taken
}
