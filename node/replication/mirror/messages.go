package mirror

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
	"vmctl/node/replication/undo"
)

// Frame kinds of a replication stream. The owner sends KindHello through KindHashRequest, and the
// peer sends KindHashReply through KindError.
const (
	KindHello wire.FrameKind = 32 + iota
	KindWrite
	KindWriteZeroes
	KindRollbackMarker
	KindHashRequest
	KindHashReply
	KindAck
	KindError
	KindResyncBegin // from the owner: a resync starts
	KindResyncEnd   // from the owner: a resync ends; echoed by the peer
	KindHoleRequest
	KindHoleReply
	KindGenerationProposal // from the owner: a ledger.DataGenerationProposal
	KindGenerationAccepted // the reply to KindGenerationProposal
	KindFlush              // from the owner
)

// Stream is an ordered connection between owner and peer, such as a wire.Conn. Close must unblock
// Send and Receive.
type Stream interface {
	Send(kind wire.FrameKind, body any) error
	Receive() (wire.FrameKind, []byte, error)
	Close() error
}

// errMessage means that a frame cannot be decoded or violates the protocol.
var errMessage = errors.New("bad replication message")

const (
	// chunkSize is the unit of comparison in bytes.
	chunkSize = undo.ChunkSize
	// maxData limits the data in one Write. Larger guest writes are split.
	maxData = 1 << 20
	// maxHashes limits the number of chunks in one HashRequest.
	maxHashes = 1024
)

// DiskInfo holds a disk's name and its size in bytes. Other messages refer to a disk by its index
// in Hello.Disks.
type DiskInfo struct {
	Name string
	Size int64
}

// Hello is the owner's first message on a disk replication stream. Replica is the content ID that
// the owner expects the replica to have, or empty to accept any.
type Hello struct {
	protocol.MirrorFlags

	Guest   string
	Epoch   uint64
	Disks   []DiskInfo
	Replica []byte `msgpack:",omitempty"`
	// Generation is the ID of the last state that both hosts flushed and recorded in their ledgers,
	// or empty if the ledgers have no ID in common.
	Generation string `msgpack:",omitempty"`
}

// Write stores Data at Offset. ID increases by one with every data write, zero write, flush and
// marker in a stream.
type Write struct {
	Disk   uint32
	ID     uint64
	Offset int64
	Data   []byte
}

// WriteZeroes makes a range read as zeroes.
type WriteZeroes struct {
	Disk   uint32
	ID     uint64
	Offset int64
	Length int64
}

// Flush asks the peer to make all earlier writes durable, and to report that in Ack.Synced. With
// Barrier, the peer applies no later write until then, so the guest need not wait.
type Flush struct {
	ID      uint64
	Barrier bool `msgpack:",omitempty"`
}

// RollbackMarker names this position in the stream as a point to which all disks can be rolled back.
type RollbackMarker struct {
	ID       uint64
	Sequence uint64
}

// HashRequest asks for the hashes of Count chunks starting at Offset. The last chunk is truncated
// at the end of the disk. The peer replies asynchronously, and may apply later writes first.
type HashRequest struct {
	Disk   uint32
	ID     uint64 // numbered separately from writes
	Offset int64
	Count  uint32
}

// HashReply answers the HashRequest with the same ID. Sums holds 16 bytes per chunk.
type HashReply struct {
	ID   uint64
	Sums []byte
}

// HoleMapRequest asks which parts of a range are holes. It shares its ID sequence with HashRequest.
type HoleMapRequest struct {
	Disk   uint32
	ID     uint64
	Offset int64
	Length int64
}

// HoleMapReply lists the start and end offset of each hole in ascending order. The list may be
// incomplete.
type HoleMapReply struct {
	ID    uint64
	Holes []int64
}

// DataGenerationAccepted is the replica's reply to the proposal of a new ledger generation. The
// replica has flushed all earlier writes and stored the generation.
type DataGenerationAccepted struct {
	Generation string
}

// Ack reports that all frames up to ID were applied, and that those up to Synced are durable.
type Ack struct {
	ID     uint64
	Synced uint64 `msgpack:",omitempty"`
}

// ResyncBegin starts a resync, during which the replica is inconsistent. If Preserve is set and the
// replica's current content is consistent, the replica preserves that content in an undo log. If
// Preserve is not set, the replica starts no such log, but keeps a log from an earlier, unfinished
// resync.
type ResyncBegin struct {
	Preserve bool `msgpack:"Keep"`
	// MustPreserve makes the peer end the stream rather than resync without the preserved content.
	MustPreserve bool `msgpack:"must_preserve,omitempty"`
}

// ResyncEnd ends a resync: the replica is consistent at this position in the stream. The peer
// echoes the message once the disks are durable and the content preserved from before the resync is
// discarded.
type ResyncEnd struct {
	ID uint64
}

// StreamFailure carries the peer's reason for ending a stream.
type StreamFailure struct {
	Text string
}

// EncodeMsgpack encodes the fields as the array that decodeWrite expects.
func (w *Write) EncodeMsgpack(to *msgpack.Encoder) error {
	return errors.Join(
		to.EncodeArrayLen(4),
		to.EncodeUint(uint64(w.Disk)),
		to.EncodeUint(w.ID),
		to.EncodeUint(uint64(w.Offset)),
		to.EncodeBytes(w.Data),
	)
}

// decode decodes any message other than Write.
func decode(body []byte, into any) error {
	if err := wire.Decode(body, into); err != nil {
		return fmt.Errorf("%w: %T: %w", errMessage, into, err)
	}
	return nil
}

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
