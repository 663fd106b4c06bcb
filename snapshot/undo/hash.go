package undo

import (
	"bytes"
	"crypto/sha256"
	"fmt"

	"golang.org/x/sys/unix"
)

// Sum identifies content: SHA-256 cut to 128 bits. Two chunks that differ and
// have the same sum would stay different for good, silently, and guests choose
// what is on their disks; so a hash that can be fooled on purpose is not enough.
// With the SHA instructions of present CPUs it runs at 2 GB/s, faster than
// the disks and links it serves, and chunks of zeroes do not pay it.
type Sum [16]byte

// ChunkSize is the length of the zero chunks whose sum is known beforehand.
const ChunkSize = 64 << 10

var (
	zeroChunk [ChunkSize]byte
	zeroSum   = sumOf(zeroChunk[:])
)

// SumOf is the sum of p.
func SumOf(p []byte) Sum {
	if len(p) == ChunkSize && bytes.Equal(p, zeroChunk[:]) {
		return zeroSum
	}
	return sumOf(p)
}

func sumOf(p []byte) Sum {
	full := sha256.Sum256(p)
	return Sum(full[:16])
}

// IsZero says that p holds zeroes only.
func IsZero(p []byte) bool {
	for len(p) > ChunkSize {
		if !bytes.Equal(p[:ChunkSize], zeroChunk[:]) {
			return false
		}
		p = p[ChunkSize:]
	}
	return bytes.Equal(p, zeroChunk[:len(p)])
}

// Hash is the sum of [off, off+length) as it is now. It does not wait for writes.
// A chunk that is a hole is not read: that would fill the page cache with zeroes.
func (d *Disk) Hash(off, length int64) (Sum, error) {
	if err := d.inside(off, length); err != nil {
		return Sum{}, fmt.Errorf("hash: %w", err)
	}
	if length == ChunkSize {
		d.reading.RLock()
		data, err := d.nextData(off)
		d.reading.RUnlock()
		if err != nil {
			return Sum{}, err
		} else if data >= off+length {
			return zeroSum, nil
		}
	}
	if length <= ChunkSize {
		var buf [ChunkSize]byte
		_, err := d.ReadAt(buf[:length], off)
		return SumOf(buf[:length]), err
	}
	hash := sha256.New()
	buf := make([]byte, min(length, 1<<20))
	for length > 0 {
		part := buf[:min(length, int64(len(buf)))]
		if _, err := d.ReadAt(part, off); err != nil {
			return Sum{}, err
		}
		hash.Write(part)
		off, length = off+int64(len(part)), length-int64(len(part))
	}
	return Sum(hash.Sum(nil)[:16]), nil
}

// Holes returns the first holes of a range, up to limit of them.
func (d *Disk) Holes(off, length int64, limit int) (holes []Span, err error) {
	if err := d.inside(off, length); err != nil {
		return nil, fmt.Errorf("find holes: %w", err)
	}
	d.reading.RLock()
	defer d.reading.RUnlock()
	for end := off + length; off < end && len(holes) < limit; {
		data, err := d.nextData(off)
		if err != nil {
			return nil, err
		}
		if data > off {
			holes = append(holes, Span{off, min(data, end)})
		}
		if data >= end {
			break
		}
		err = d.image.Control(func(fd int) (err error) {
			off, err = unix.Seek(fd, data, unix.SEEK_HOLE)
			return err
		})
		if err != nil || off <= data { // the file system does not tell, or the data is gone again
			break
		}
	}
	return holes, nil
}
