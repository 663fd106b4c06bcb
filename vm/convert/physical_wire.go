package convert

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
)

// physicalBlock is what is compared, and sent, as a whole.
const physicalBlock = 1 << 20

// physicalSum is that of a block.
type physicalSum [32]byte

// request is what a Client wants; sums follow it.
type request struct {
	Do   string `json:"do"`
	Disk string `json:"disk,omitempty"`
	Sums int    `json:"sums,omitempty"`
}

const (
	doDescribe = "describe"
	doSend     = "send"   // what differs from the sums; without: what is not zero
	doFreeze   = "freeze" // the file systems on a disk
	doThaw     = "thaw"
)

// Machine is what a machine says of itself.
type Machine struct {
	Name   string         `json:"name"`
	System string         `json:"system"` // PRETTY_NAME
	CPUs   int            `json:"cpus"`
	Memory int64          `json:"memory"`
	UEFI   bool           `json:"uefi"`
	Disks  []PhysicalDisk `json:"disks"`
	NICs   []PhysicalNIC  `json:"nics"`
	// ByPath are lines of its fstab that name a disk as it is called there only.
	ByPath []string `json:"by_path"`
}

// PhysicalDisk is one of a Machine's.
type PhysicalDisk struct {
	Path   string `json:"path"`
	Size   int64  `json:"size"`
	Name   string `json:"name"`   // model
	Sector int    `json:"sector"` // bytes that its partitions are counted in
	Main   bool   `json:"main"`   // it is a disk of its own, not a part or a whole made of others
}

// PhysicalNIC is one of a Machine's network cards.
type PhysicalNIC struct {
	Name string `json:"name"`
	MAC  string `json:"mac"`
}

// mostLine bounds an answer that is text.
const mostLine = 1 << 20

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
	if n > mostLine {
		return fmt.Errorf("the other side says something of %d bytes, which is no vmctl's", n)
	}
	text := make([]byte, n)
	if _, err := io.ReadFull(r, text); err != nil {
		return err
	}
	return json.Unmarshal(text, value)
}

// answer ends what a request has brought about.
type answer struct {
	Error   string   `json:"error,omitempty"`
	Machine *Machine `json:"machine,omitempty"`
}

func (a answer) err() error {
	if a.Error == "" {
		return nil
	}
	return errors.New(a.Error)
}

// piece stands before the content of a block. Packed of 0: the block is zeroes; the whole length:
// it is sent as it is. An offset of -1 ends them.
type piece struct {
	Offset         int64
	Length, Packed uint32
}

const pieceSize = 16

func (p piece) append(to []byte) []byte {
	to = binary.BigEndian.AppendUint64(to, uint64(p.Offset))
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(to, p.Length), p.Packed)
}

func readPiece(r io.Reader) (p piece, err error) {
	head := make([]byte, pieceSize)
	_, err = io.ReadFull(r, head)
	return piece{int64(binary.BigEndian.Uint64(head)), binary.BigEndian.Uint32(head[8:]), binary.BigEndian.Uint32(head[12:])}, err
}
