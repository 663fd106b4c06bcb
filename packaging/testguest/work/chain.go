package work

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
)

// Token identifies one boot of a guest. It is generated at startup and never restored from disk, so
// a guest that presents the same token was resumed rather than rebooted.
type Token [16]byte

// NewToken returns a random token.
func NewToken() Token {
	var t Token
	_, _ = rand.Read(t[:]) // never fails on Linux
	return t
}

func (t Token) String() string { return hex.EncodeToString(t[:]) }

// Chain is the current value of a hash chain over all steps of the workload so far.
type Chain [sha256.Size]byte

func (c Chain) String() string { return hex.EncodeToString(c[:]) }

// Sample is a 32-byte excerpt of the guest's memory.
type Sample [32]byte

// StartChain returns the value with which the hash chain starts after a boot. last is the chain's
// value in the last record on disk, or zero if the disks are empty.
func StartChain(last Chain, token Token) Chain {
	h := sha256.New()
	h.Write([]byte("start"))
	h.Write(last[:])
	h.Write(token[:])
	return Chain(h.Sum(nil))
}

// NextChain returns the value of the hash chain after one more step of the workload.
func NextChain(previous Chain, counter uint64, sample Sample) Chain {
	h := sha256.New()
	h.Write(previous[:])
	h.Write(binary.LittleEndian.AppendUint64(nil, counter))
	h.Write(sample[:])
	return Chain(h.Sum(nil))
}
