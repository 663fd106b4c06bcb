package replica

import (
	"errors"
	"fmt"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/protocol"
	"vmctl/vm/memory"
)

// These are the frame kinds of a checkpoint stream. The receiver sends KindReady first. It answers
// each KindEnd and each KindInvalidate exactly once, with KindAck, KindInvalidated or KindRefused.
const (
	KindReady            wire.FrameKind = 16 + iota // from the receiver: its state and capabilities
	KindBegin                                       // from the sender: starts a checkpoint; chunks, blobs and KindEnd follow
	KindRAMChunk                                    // from the sender: pages of RAM
	KindDeviceState                                 // from the sender: part of the device state
	KindEnd                                         // from the sender: completes a checkpoint
	KindInvalidate                                  // from the sender: invalidates the checkpoints so far
	KindAck                                         // from the receiver: the checkpoint is committed
	KindInvalidated                                 // from the receiver: the invalidation is durable
	KindRefused                                     // from the receiver: the request was refused
	KindGuestConnections                            // from the sender, between checkpoints: the guest's open connections
	KindListHashes                                  // from the sender, between checkpoints: requests page hashes
	KindHashes                                      // from the receiver: the requested page hashes
)

// Stream is the connection between a Sender and a Replica. wire.Conn implements it.
type Stream interface {
	Send(kind wire.FrameKind, body any) error
	Receive() (wire.FrameKind, []byte, error)
	Close() error
}

// ReceiverHandshake is the receiver's first message. It describes the replica's state.
type ReceiverHandshake struct {
	protocol.CheckpointFlags

	Floor    uint64 `msgpack:"floor"`    // lowest ownership epoch that the replica accepts
	Epoch    uint64 `msgpack:"epoch"`    // epoch of the committed checkpoint; 0 if there is none
	Sequence uint64 `msgpack:"sequence"` // sequence of the committed checkpoint
	Root     uint64 `msgpack:"root"`     // sequence of the last checkpoint that carried all RAM (a full image)
	Highest  uint64 `msgpack:"highest"`  // highest checkpoint sequence number seen in the epoch in the Newest field
	Newest   uint64 `msgpack:"newest"`   // highest epoch seen
	HasRAM   bool   `msgpack:"memory"`   // the replica has the checkpoint's RAM
	// SpaceForImage is how many bytes of memory the receiver has for a full copy of guest RAM if it discards
	// its current copy, or 0 if that is unknown.
	SpaceForImage int64 `msgpack:"room,omitempty"`
	// RAMSize and Spec describe the committed checkpoint.
	RAMSize int64  `msgpack:"ram_size,omitempty"`
	Spec    []byte `msgpack:"spec,omitempty"`
}

// beginMessage starts a checkpoint.
type beginMessage struct {
	Epoch    uint64 `msgpack:"epoch"`
	Sequence uint64 `msgpack:"sequence"`
	Base     uint64 `msgpack:"base"`      // last acknowledged sequence; 0 for a full image
	Root     uint64 `msgpack:"root"`      // sequence of the latest checkpoint that carries all RAM, which may be this one
	RAMSize  int64  `msgpack:"ram_size"`  // bytes
	RunState string `msgpack:"run_state"` // QEMU's run state before the pause
	Time     int64  `msgpack:"time"`      // wall-clock time of the pause, in Unix nanoseconds
	Spec     []byte `msgpack:"spec"`      // hash of the spec that the device state belongs to
	// MaxImageSize is the maximum size of a full image in bytes, or 0 if unspecified.
	MaxImageSize int64 `msgpack:"needs,omitempty"`
	// Outdated means that the replica is outdated, so its current image may be discarded to make
	// space for this checkpoint.
	Outdated bool `msgpack:"outdated,omitempty"`
	// Connections lists the guest's open network connections; see package vm/network.
	Connections []byte `msgpack:"connections,omitempty"`
	// ConnectionsPrefix is the length of the stream's previous list if Connections continues that list, or else 0.
	ConnectionsPrefix int `msgpack:"kept_connections,omitempty"`
	// Output holds network frames that the guest has sent and that wait for this checkpoint; see package vm.
	Output  []byte       `msgpack:"output,omitempty"`
	network networkState // set by the receiver
	// OutputAwaitsCommit means that the guest's buffered network output is waiting for the acknowledgement.
	// The commit need not survive a reboot of the peer, because the checkpoint's RAM would not.
	OutputAwaitsCommit bool `msgpack:"awaited,omitempty"`
	// BuffersOutput means that the guest's network output after this checkpoint is buffered until the next
	// checkpoint.
	BuffersOutput bool `msgpack:"held,omitempty"`
	// Round marks a pre-copy round of a guest whose disks must not be rolled back.
	Round bool `msgpack:"round,omitempty"`
	// ClockLag is how far the guest's clock had fallen behind at this checkpoint because of earlier
	// pauses.
	ClockLag time.Duration `msgpack:"lost,omitempty"`
	// IsPrecopy marks pre-copy data: pages sent while the guest runs, ahead of a checkpoint. No KindEnd
	// frame follows these pages, but the KindBegin frame of that checkpoint; see precopy.go.
	IsPrecopy bool `msgpack:"draft,omitempty"`
}

// connectionsMessage lists the guest's open network connections. Each checkpoint carries the same
// list, but this message is sent as soon as the list changes, because a client may be waiting on a
// connection that the guest accepted after its last checkpoint.
type connectionsMessage struct {
	Epoch  uint64 `msgpack:"epoch"`
	Open   []byte `msgpack:"open"`
	Prefix int    `msgpack:"kept,omitempty"` // see beginMessage.ConnectionsPrefix
}

// listHashesMessage requests page hashes of the committed checkpoint's RAM. Afterwards no
// checkpoint up to Sequence can be committed, so the answer stays valid until the sender's next
// checkpoint.
type listHashesMessage struct {
	Epoch    uint64 `msgpack:"epoch"`
	Sequence uint64 `msgpack:"sequence"`
	Key      uint64 `msgpack:"key"`
	First    uint64 `msgpack:"first"` // index of the first block
}

// hashesMessage is the reply to a request for page hashes. Sequence is 0 if the replica has no RAM
// from the requested epoch.
type hashesMessage struct {
	Sequence uint64              `msgpack:"sequence"`
	Root     uint64              `msgpack:"root"`
	List     memory.PageHashList `msgpack:"list"`
}

// chunkMessage carries the next chunk of RAM. Index starts at 0.
type chunkMessage struct {
	Epoch    uint64 `msgpack:"e"`
	Sequence uint64 `msgpack:"s"`
	Index    uint64 `msgpack:"i"`
	Data     []byte `msgpack:"d"`
}

// blobMessage carries the next part of the device state.
type blobMessage struct {
	Epoch    uint64 `msgpack:"e"`
	Sequence uint64 `msgpack:"s"`
	Offset   int64  `msgpack:"o"`
	Data     []byte `msgpack:"d"`
}

// endMessage completes a checkpoint. The receiver verifies the received data against its totals and
// checksums.
type endMessage struct {
	Epoch    uint64 `msgpack:"epoch"`
	Sequence uint64 `msgpack:"sequence"`
	Chunks   uint64 `msgpack:"chunks"`
	Pages    uint64 `msgpack:"pages"`
	Zeros    uint64 `msgpack:"zeros"`
	Checksum uint64 `msgpack:"checksum"` // memory.ChunkStreamChecksum over the chunks
	BlobSum  []byte `msgpack:"blob_sum"` // SHA-256 or XXH3-128 of the uncompressed device state
	// CompressedS2 means that the device state is compressed, as it is on the wire.
	CompressedS2 bool `msgpack:"packed_s2,omitempty"`
}

// invalidationMessage reports that the guest was stopped deliberately. No checkpoint up to and
// including (Epoch, Sequence) may ever be resumed.
type invalidationMessage struct {
	Epoch    uint64 `msgpack:"epoch"`
	Sequence uint64 `msgpack:"sequence"`
	Reason   string `msgpack:"reason"`
}

// ackMessage confirms that a checkpoint is committed or that an invalidation is durable.
type ackMessage struct {
	Epoch    uint64 `msgpack:"epoch"`
	Sequence uint64 `msgpack:"sequence"`
	// DriveWait is how long the commit has waited for the disks.
	DriveWait time.Duration `msgpack:"drive_wait,omitempty"`
}

// refusedMessage reports that a checkpoint was not committed, and why.
type refusedMessage struct {
	Epoch    uint64 `msgpack:"epoch"`
	Sequence uint64 `msgpack:"sequence"`
	Code     string `msgpack:"code"`
	Reason   string `msgpack:"reason"`
}

// These constants limit what is accepted from the other end.
const (
	maxBlob      = 64 << 20
	blobPartSize = 256 << 10
	maxText      = 4096
	// maxConnections is the maximum size of a connection list in bytes. It is enough for eight
	// NICs.
	maxConnections = 512 << 10
	// maxOutput is the maximum size of a checkpoint's buffered output in bytes.
	maxOutput = 256 << 10
)

// Errors of both the sender and the receiver. An error that is listed in the codes table still
// matches errors.Is after it has crossed the link.
var (
	errStaleEpoch   = errors.New("epoch is stale")
	errSequenceUsed = errors.New("sequence was used before")
	errNeedFull     = errors.New("replica needs a full image")
	ErrInvalidated  = errors.New("checkpoint was invalidated")
	errMarker       = errors.New("disks did not reach the checkpoint's marker")
	errDamaged      = errors.New("checkpoint arrived damaged")
	ErrPromoted     = errors.New("replica was promoted")
	errCommitFailed = errors.New("replica could not commit")

	errProtocol      = errors.New("unexpected frame on a checkpoint stream")
	ErrLinkLost      = errors.New("checkpoint link is lost")
	ErrNoCheckpoint  = errors.New("replica has no checkpoint")
	ErrMemoryAbsent  = errors.New("replica has no RAM for its checkpoint")
	ErrRecordDamaged = errors.New("replica's record is damaged")
	errInUse         = errors.New("replica is open elsewhere")
	errClosed        = errors.New("replica is closed")
)

var codes = map[string]error{
	"stale": errStaleEpoch, "used": errSequenceUsed, "need_full": errNeedFull, "void": ErrInvalidated,
	"mark": errMarker, "damaged": errDamaged, "taken": ErrPromoted, "no_room": errNoMemory,
}

// codeOf returns the protocol code for an error.
func codeOf(err error) string {
	for code, sentinel := range codes {
		if errors.Is(err, sentinel) {
			return code
		}
	}
	if errors.Is(err, memory.ErrCorruptChunk) || errors.Is(err, memory.ErrOutOfRange) {
		return "damaged"
	}
	return "failed"
}

// asError converts a refusal back into an error. It is the inverse of codeOf.
func (m refusedMessage) asError() error {
	sentinel, ok := codes[m.Code]
	if !ok {
		sentinel = errCommitFailed
	}
	return &peerError{fmt.Sprintf("the replica refused checkpoint %d/%d: %.300s", m.Epoch, m.Sequence, m.Reason), sentinel}
}

// peerError wraps a sentinel error with the peer's message.
type peerError struct {
	text     string
	sentinel error
}

func (e *peerError) Error() string { return e.text }
func (e *peerError) Unwrap() error { return e.sentinel }
