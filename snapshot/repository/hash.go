package repository

import (
	"bytes"
	"encoding/hex"
	"errors"

	"github.com/zeebo/blake3"
)

// Hash identifies a block by the first 24 bytes of its BLAKE3 hash. At 192 bits a collision search
// is infeasible, and the hash tree of a large disk is a quarter smaller than with full hashes.
type Hash [hashSize]byte

const hashSize = 24

// hole is the hash that stands for an all-zero block or subtree, which is never stored.
var hole Hash

var zeroes [maxBlockSize]byte

// hashOf returns the hash of a block, or hole if the block is all zeroes.
func hashOf(block []byte) (h Hash) {
	if bytes.Equal(block, zeroes[:len(block)]) {
		return hole
	}
	sum := blake3.Sum256(block)
	copy(h[:], sum[:])
	return h
}

// MarshalText encodes the hash in hexadecimal.
func (h Hash) MarshalText() ([]byte, error) { return hex.AppendEncode(nil, h[:]), nil }

// UnmarshalText decodes a hexadecimal hash.
func (h *Hash) UnmarshalText(text []byte) error {
	if len(text) != 2*hashSize {
		return errors.New("invalid hash length")
	}
	_, err := hex.Decode(h[:], text)
	return err
}
