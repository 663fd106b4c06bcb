package convert

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
)

// p2vBlockSize is the unit in which disks are compared and sent.
const p2vBlockSize = 1 << 20

// blockSum is the BLAKE3 checksum of a block.
type blockSum [32]byte

// p2vRequest is a request from the client. Do is the operation, and Sums is the number of block
// checksums that follow the request.
type p2vRequest struct {
	Do   string `json:"do"`
	Disk string `json:"disk,omitempty"`
	Sums int    `json:"sums,omitempty"`
}

const (
	opDescribe = "describe"
	opSend     = "send"   // send the blocks that differ from the checksums; without checksums, all nonzero blocks
	opFreeze   = "freeze" // freeze the file systems on a disk
	opThaw     = "thaw"
)

// PhysicalMachine describes the source machine of a P2V import.
type PhysicalMachine struct {
	Name   string         `json:"name"`
	System string         `json:"system"` // PRETTY_NAME from os-release
	CPUs   int            `json:"cpus"`
	Memory int64          `json:"memory"`
	UEFI   bool           `json:"uefi"`
	Disks  []PhysicalDisk `json:"disks"`
	NICs   []PhysicalNIC  `json:"nics"`
	// ByPath lists the fstab lines that name a disk by a device path valid only on that machine.
	ByPath []string `json:"by_path"`
}

// PhysicalDisk is a block device of a PhysicalMachine.
type PhysicalDisk struct {
	Path   string `json:"path"`
	Size   int64  `json:"size"`
	Name   string `json:"name"`   // model
	Sector int    `json:"sector"` // logical sector size in bytes
	Main   bool   `json:"main"`   // a writable, fixed hardware disk, not a virtual or stacked device
}

// PhysicalNIC is a network interface of a PhysicalMachine.
type PhysicalNIC struct {
	Name string `json:"name"`
	MAC  string `json:"mac"`
}

// maxMessageSize limits the size of a JSON message.
const maxMessageSize = 1 << 20

func writeJSON(w io.Writer, value any) error {
	text, err := json.Marshal(value)
	if err != nil {
		return err
	}
	_, err = w.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(text))), text...))
	return err
}

func readJSON(r io.Reader, value any) error {
	length := make([]byte, 4)
	if _, err := io.ReadFull(r, length); err != nil {
		return err
	}
	n := binary.BigEndian.Uint32(length)
	if n > maxMessageSize {
		return fmt.Errorf("the remote side announced a message of %d bytes, so it is not vmctl", n)
	}
	text := make([]byte, n)
	if _, err := io.ReadFull(r, text); err != nil {
		return err
	}
	return json.Unmarshal(text, value)
}

// p2vResponse is the last message that the server sends in reply to a request, after any disk
// blocks.
type p2vResponse struct {
	Error   string           `json:"error,omitempty"`
	Machine *PhysicalMachine `json:"machine,omitempty"`
}

func (a p2vResponse) err() error {
	if a.Error == "" {
		return nil
	}
	return errors.New(a.Error)
}

// blockHeader precedes the data of a block. If EncodedLength is 0, the block is all zeros. If
// EncodedLength equals Length, the block is uncompressed. An Offset of -1 ends the sequence.
type blockHeader struct {
	Offset                int64
	Length, EncodedLength uint32
}

const blockHeaderSize = 16

func (p blockHeader) append(to []byte) []byte {
	to = binary.BigEndian.AppendUint64(to, uint64(p.Offset))
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(to, p.Length), p.EncodedLength)
}

func readBlockHeader(r io.Reader) (p blockHeader, err error) {
	head := make([]byte, blockHeaderSize)
	_, err = io.ReadFull(r, head)
	return blockHeader{int64(binary.BigEndian.Uint64(head)), binary.BigEndian.Uint32(head[8:]), binary.BigEndian.Uint32(head[12:])}, err
}
