package mirror

import (
	"encoding/binary"
	"fmt"
)

// decodeWrite decodes a Write without copying: the returned Data aliases body. Write is the only
// message large enough for a copy to matter.
func decodeWrite(body []byte) (Write, error) {
	r := msgpackReader{rest: body}
	if n := r.arrayLength(); n != 4 && !r.failed {
		r.failed = true
	}
	disk, id, offset := r.unsigned(), r.unsigned(), r.unsigned()
	data := r.bytes()
	if r.failed || len(r.rest) != 0 || disk > 1<<31 || offset > 1<<62 {
		return Write{}, fmt.Errorf("%w: write frame of %d bytes", errMessage, len(body))
	}
	return Write{Disk: uint32(disk), ID: id, Offset: int64(offset), Data: data}, nil
}

// msgpackReader consumes msgpack values from a buffer. Any error sets failed.
type msgpackReader struct {
	rest   []byte
	failed bool
}

func (r *msgpackReader) take(n uint64) []byte {
	if r.failed || n > uint64(len(r.rest)) {
		r.failed = true
		return nil
	}
	out := r.rest[:n]
	r.rest = r.rest[n:]
	return out
}

func (r *msgpackReader) bigEndian(size uint64) uint64 {
	raw := r.take(size)
	if raw == nil {
		return 0
	}
	var wide [8]byte
	copy(wide[8-size:], raw)
	return binary.BigEndian.Uint64(wide[:])
}

func (r *msgpackReader) code() byte {
	if raw := r.take(1); raw != nil {
		return raw[0]
	}
	return 0
}

func (r *msgpackReader) arrayLength() int {
	if c := r.code(); c&0xf0 == 0x90 {
		return int(c & 0x0f)
	}
	r.failed = true
	return 0
}

// unsigned reads a non-negative integer in any msgpack encoding.
func (r *msgpackReader) unsigned() uint64 {
	c := r.code()
	switch {
	case c < 0x80:
		return uint64(c)
	case c >= 0xcc && c <= 0xcf: // uint 8 to 64
		return r.bigEndian(1 << (c - 0xcc))
	case c >= 0xd0 && c <= 0xd3: // int 8 to 64
		size := uint64(1) << (c - 0xd0)
		value := r.bigEndian(size)
		if value>>(8*size-1) == 0 {
			return value
		}
	}
	r.failed = true
	return 0
}

func (r *msgpackReader) bytes() []byte {
	c := r.code()
	if c == 0xc0 { // nil
		return nil
	}
	if c < 0xc4 || c > 0xc6 { // bin 8 to 32
		r.failed = true
		return nil
	}
	return r.take(r.bigEndian(1 << (c - 0xc4)))
}
