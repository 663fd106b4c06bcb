package vm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"

	"vmctl/vm/specs"
)

const tpmRecordHeaderSize = 8

// tpmRecordOffsets holds the offsets of the two copies of the TPM state on its disk, in the order
// in which they are written.
var tpmRecordOffsets = []int{0, specs.TPMDiskSize / 2}

func encodeTPMRecord(state []byte) ([]byte, error) {
	if len(state) == 0 || len(state) > specs.TPMDiskSize/2-tpmRecordHeaderSize {
		return nil, fmt.Errorf("swtpm has a state of %d bytes", len(state))
	}
	record := binary.BigEndian.AppendUint32(nil, uint32(len(state)))
	return append(binary.BigEndian.AppendUint32(record, crc32.ChecksumIEEE(state)), state...), nil
}

// errTPMDiskDamaged means that no copy of the stored TPM state is intact. The start then fails,
// because a fresh TPM would overwrite what is left of that state.
var errTPMDiskDamaged = errors.New("the disk with the state of its TPM is damaged: restore a snapshot or a backup")

// newestTPMRecord returns the newest intact record on a TPM disk and the state within it, or nil if
// no record was ever completely written.
func newestTPMRecord(content []byte) (record, state []byte, err error) {
	if len(content) != specs.TPMDiskSize {
		return nil, nil, errTPMDiskDamaged
	}
	for _, at := range tpmRecordOffsets {
		part := content[at : at+specs.TPMDiskSize/2]
		end := tpmRecordHeaderSize + int(binary.BigEndian.Uint32(part))
		if end > tpmRecordHeaderSize && end <= len(part) && crc32.ChecksumIEEE(part[tpmRecordHeaderSize:end]) == binary.BigEndian.Uint32(part[4:]) {
			return part[:end], part[tpmRecordHeaderSize:end], nil
		}
	}
	if slices.ContainsFunc(content[tpmRecordOffsets[1]:], func(b byte) bool { return b != 0 }) {
		return nil, nil, errTPMDiskDamaged
	}
	return nil, nil, nil
}

// libtpmsEndMarker ends the persistent state of a TPM 2.0.
const libtpmsEndMarker = "\xab\x36\x47\x23"

// isWholeSwtpmState reports whether a state file was completely written. Its header of 10 bytes ends with
// the file's length.
func isWholeSwtpmState(state []byte) bool {
	return len(state) > 10 && int(binary.BigEndian.Uint32(state[6:])) == len(state) && bytes.HasSuffix(state, []byte(libtpmsEndMarker))
}
