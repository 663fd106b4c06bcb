package vm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
)

// DiskSize is that of the disk, in bytes. It has a record twice: length, CRC-32, and the state.
const DiskSize = 1 << 20

const header = 8

// copies are where they begin, in the order in which they are written.
var copies = []int{0, DiskSize / 2}

func encode(state []byte) ([]byte, error) {
	if len(state) == 0 || len(state) > DiskSize/2-header {
		return nil, fmt.Errorf("swtpm has a state of %d bytes", len(state))
	}
	record := binary.BigEndian.AppendUint32(nil, uint32(len(state)))
	return append(binary.BigEndian.AppendUint32(record, crc32.ChecksumIEEE(state)), state...), nil
}

// errDamaged keeps a guest from getting a new TPM unawares, which would write over what is left.
var errDamaged = errors.New("the disk with the state of its TPM is damaged: restore a snapshot or a backup")

// choose is the newest whole record of a disk; nil: it never had one.
func choose(content []byte) (record, state []byte, err error) {
	if len(content) != DiskSize {
		return nil, nil, errDamaged
	}
	for _, at := range copies {
		part := content[at : at+DiskSize/2]
		end := header + int(binary.BigEndian.Uint32(part))
		if end > header && end <= len(part) && crc32.ChecksumIEEE(part[header:end]) == binary.BigEndian.Uint32(part[4:]) {
			return part[:end], part[header:end], nil
		}
	}
	if slices.ContainsFunc(content[copies[1]:], func(b byte) bool { return b != 0 }) {
		return nil, nil, errDamaged
	}
	return nil, nil, nil
}
