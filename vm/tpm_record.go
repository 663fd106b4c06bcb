package vm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
)

// tpmDiskSize is the size of the TPM disk in bytes. The disk holds two copies of a record, which
// consists of a length, a CRC-32 and swtpm's state.
const DiskSize = 1 << 20

const header = 8

// tpmRecordOffsets holds the offsets of the two copies, in the order in which they are written.
var copies = []int{0, DiskSize / 2}

func encode(state []byte) ([]byte, error) {
	if len(state) == 0 || len(state) > DiskSize/2-header {
		return nil, fmt.Errorf("swtpm has a state of %d bytes", len(state))
	}
	record := binary.BigEndian.AppendUint32(nil, uint32(len(state)))
	return append(binary.BigEndian.AppendUint32(record, crc32.ChecksumIEEE(state)), state...), nil
}

// errTPMDiskDamaged prevents a guest from silently getting a new TPM, which would overwrite what is
// left of the old state.
var errDamaged = errors.New("the disk with the state of its TPM is damaged: restore a snapshot or a backup")

// newestTPMRecord returns the newest intact record on a TPM disk and the state within it, or nil if
// no record was ever completely written.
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
