package work

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
)

// BootID is a random token that identifies one boot of a guest. It is generated at startup and
// never restored from disk, so a guest that still has the same BootID was resumed rather than
// rebooted.
type BootID [16]byte

// NewBootID returns a random BootID.
func NewBootID() BootID {
	var t BootID
	_, _ = rand.Read(t[:]) // never fails on Linux
	return t
}

func (t BootID) String() string { return hex.EncodeToString(t[:]) }

// ChainHash is the current value of a hash chain over all steps of the workload so far.
type ChainHash [sha256.Size]byte

func (c ChainHash) String() string { return hex.EncodeToString(c[:]) }

// MemorySample is a 32-byte excerpt of the guest's memory.
type MemorySample [32]byte

// InitialChainHash returns the value with which the hash chain starts after a boot. last is the
// chain's value in the last record on disk, or zero if the disks are empty.
func InitialChainHash(last ChainHash, token BootID) ChainHash {
	h := sha256.New()
	h.Write([]byte("start"))
	h.Write(last[:])
	h.Write(token[:])
	return ChainHash(h.Sum(nil))
}

// NextChainHash returns the value of the hash chain after one more step of the workload.
func NextChainHash(previous ChainHash, stepCounter uint64, sample MemorySample) ChainHash {
	h := sha256.New()
	h.Write(previous[:])
	h.Write(binary.LittleEndian.AppendUint64(nil, stepCounter))
	h.Write(sample[:])
	return ChainHash(h.Sum(nil))
}
