package repository

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"fmt"

	"github.com/zeebo/blake3"
)

// envelope protects the sections of a file. With a master key, each section is encrypted with
// AES-256-GCM under a per-file key that is derived from the file's random name, with the section's
// offset as the nonce. A file is written only once, so no nonce is reused. Without a key, a
// checksum follows each section to detect damage.
type box struct{ master []byte }

// envelopeOverhead is the number of bytes that wrap adds to a section.
const overhead = 16

type fileBox struct {
	name string
	aead cipher.AEAD // nil without encryption
}

func (b box) file(name string) (fileBox, error) {
	if b.master == nil {
		return fileBox{name: name}, nil
	}
	key, err := hkdf.Key(sha256.New, b.master, nil, "vmctl repository file "+name, 32)
	if err != nil {
		return fileBox{}, err
	}
	aead, err := newAEAD(key)
	return fileBox{name, aead}, err
}

func newAEAD(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCM(block)
}

func nonce(at int64) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 4, 12), uint64(at))
}

// wrap appends the encrypted or checksummed section to dst. at is the section's offset in the file.
func (f fileBox) close(dst, part []byte, at int64) []byte {
	if f.aead != nil {
		return f.aead.Seal(dst, nonce(at), part, nil)
	}
	sum := blake3.Sum256(part)
	return append(append(dst, part...), sum[:overhead]...)
}

// unwrap verifies and decrypts the section at offset at. The result reuses the memory of wrapped.
func (f fileBox) open(closed []byte, at int64) ([]byte, error) {
	if len(closed) < overhead {
		return nil, fmt.Errorf("%w: %s ends early", ErrDamaged, f.name)
	}
	if f.aead != nil {
		part, err := f.aead.Open(closed[:0], nonce(at), closed, nil)
		if err != nil {
			return nil, fmt.Errorf("%w: %s at %d is not what was sealed", ErrDamaged, f.name, at)
		}
		return part, nil
	}
	part, tag := closed[:len(closed)-overhead], closed[len(closed)-overhead:]
	if sum := blake3.Sum256(part); subtle.ConstantTimeCompare(sum[:overhead], tag) == 0 {
		return nil, fmt.Errorf("%w: %s at %d has another checksum", ErrDamaged, f.name, at)
	}
	return part, nil
}
