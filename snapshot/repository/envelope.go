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

// envelope encrypts or checksums the sections of a repository file, such as the frames of a pack.
// With a master key, each section is encrypted with AES-256-GCM. The file's key is derived from its
// random name, and the nonce is the section's offset. A file is written only once, so no nonce is
// reused. Without a master key, each section is followed by a checksum that detects damage.
type envelope struct{ master []byte }

// envelopeOverhead is the number of bytes that wrap adds to a section.
const envelopeOverhead = 16

type fileEnvelope struct {
	name string
	aead cipher.AEAD // nil without encryption
}

func (b envelope) file(name string) (fileEnvelope, error) {
	if b.master == nil {
		return fileEnvelope{name: name}, nil
	}
	key, err := hkdf.Key(sha256.New, b.master, nil, "vmctl repository file "+name, 32)
	if err != nil {
		return fileEnvelope{}, err
	}
	aead, err := newAEAD(key)
	return fileEnvelope{name, aead}, err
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
func (f fileEnvelope) wrap(dst, part []byte, at int64) []byte {
	if f.aead != nil {
		return f.aead.Seal(dst, nonce(at), part, nil)
	}
	sum := blake3.Sum256(part)
	return append(append(dst, part...), sum[:envelopeOverhead]...)
}

// unwrap verifies and decrypts the section at offset at. The result reuses the memory of wrapped.
func (f fileEnvelope) unwrap(wrapped []byte, at int64) ([]byte, error) {
	if len(wrapped) < envelopeOverhead {
		return nil, fmt.Errorf("%w: %s is truncated", ErrDamaged, f.name)
	}
	if f.aead != nil {
		part, err := f.aead.Open(wrapped[:0], nonce(at), wrapped, nil)
		if err != nil {
			return nil, fmt.Errorf("%w: %s fails authentication at offset %d", ErrDamaged, f.name, at)
		}
		return part, nil
	}
	part, tag := wrapped[:len(wrapped)-envelopeOverhead], wrapped[len(wrapped)-envelopeOverhead:]
	if sum := blake3.Sum256(part); subtle.ConstantTimeCompare(sum[:envelopeOverhead], tag) == 0 {
		return nil, fmt.Errorf("%w: %s has a checksum mismatch at offset %d", ErrDamaged, f.name, at)
	}
	return part, nil
}
