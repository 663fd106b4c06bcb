package work

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
)

// RecordSize is the size of a record on disk. It is one sector, which disks write atomically.
const RecordSize = 512

var magic = [8]byte{'v', 'm', 'r', 'e', 'c', 'o', 'r', 'd'}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// ErrInvalidRecord means that a sector holds no record or a damaged one.
var ErrInvalidRecord = errors.New("not a record")

// DiskLogRecord is one entry of the on-disk log.
type DiskLogRecord struct {
	Sequence          uint64 // record number since the disk was empty, starting at 1
	BootNumber        uint32 // boot number since the disk was empty, starting at 1
	StepsPerRecord    uint32 // workload steps between two records
	WorkloadSteps     uint64 // workload steps since this boot
	BootID            BootID
	PagesWritten      uint64       // total number of pages rewritten
	MemoryPages       uint32       // memory size in pages
	PreviousChainHash ChainHash    // value of the hash chain before this step
	ChainHash         ChainHash    // value of the hash chain after this step
	MemorySample      MemorySample // the bytes of memory that this step added to the hash chain
}

// AppendEncoded appends the record's encoding, RecordSize bytes, to b.
func (r DiskLogRecord) AppendEncoded(b []byte) []byte {
	start := len(b)
	le := binary.LittleEndian
	b = append(b, magic[:]...)
	b = le.AppendUint64(b, r.Sequence)
	b = le.AppendUint32(b, r.BootNumber)
	b = le.AppendUint32(b, r.StepsPerRecord)
	b = le.AppendUint64(b, r.WorkloadSteps)
	b = append(b, r.BootID[:]...)
	b = le.AppendUint64(b, r.PagesWritten)
	b = le.AppendUint32(b, r.MemoryPages)
	b = append(b, r.PreviousChainHash[:]...)
	b = append(b, r.ChainHash[:]...)
	b = append(b, r.MemorySample[:]...)
	b = append(b, make([]byte, RecordSize-4-(len(b)-start))...)
	return le.AppendUint32(b, crc32.Checksum(b[start:], castagnoli))
}

// parseRecord decodes a sector and verifies its magic number and checksum. Use
// DiskLogRecord.CheckConsistent to validate the content.
func parseRecord(sector []byte) (DiskLogRecord, error) {
	var r DiskLogRecord
	if len(sector) != RecordSize {
		return r, fmt.Errorf("%w: %d bytes", ErrInvalidRecord, len(sector))
	}
	le := binary.LittleEndian
	if [8]byte(sector) != magic {
		return r, fmt.Errorf("%w: begins with %x", ErrInvalidRecord, sector[:8])
	}
	if have, want := le.Uint32(sector[RecordSize-4:]), crc32.Checksum(sector[:RecordSize-4], castagnoli); have != want {
		return r, fmt.Errorf("%w: checksum %08x, should be %08x", ErrInvalidRecord, have, want)
	}
	r.Sequence = le.Uint64(sector[8:])
	r.BootNumber = le.Uint32(sector[16:])
	r.StepsPerRecord = le.Uint32(sector[20:])
	r.WorkloadSteps = le.Uint64(sector[24:])
	r.BootID = BootID(sector[32:])
	r.PagesWritten = le.Uint64(sector[48:])
	r.MemoryPages = le.Uint32(sector[56:])
	r.PreviousChainHash = ChainHash(sector[60:])
	r.ChainHash = ChainHash(sector[92:])
	r.MemorySample = MemorySample(sector[124:])
	return r, nil
}

// CheckConsistent returns an error unless the record is self-consistent: its memory sample must
// match the expected memory content, and its hash chain value must follow from that sample.
func (r DiskLogRecord) CheckConsistent() error {
	switch {
	case r.Sequence == 0 || r.BootNumber == 0 || r.StepsPerRecord == 0 || r.MemoryPages == 0 || r.WorkloadSteps == 0 || r.WorkloadSteps%uint64(r.StepsPerRecord) != 0:
		return fmt.Errorf("record %d: impossible numbers (boot %d, counter %d, every %d, pages %d)", r.Sequence, r.BootNumber, r.WorkloadSteps, r.StepsPerRecord, r.MemoryPages)
	case r.MemorySample != expectedSample(r.BootID, r.PreviousChainHash, uint64(r.MemoryPages), r.PagesWritten):
		return fmt.Errorf("record %d: the memory sample is not of this instant (counter %d, %d pages written)", r.Sequence, r.WorkloadSteps, r.PagesWritten)
	case r.ChainHash != NextChainHash(r.PreviousChainHash, r.WorkloadSteps, r.MemorySample):
		return fmt.Errorf("record %d: the chain does not follow from its own link (counter %d)", r.Sequence, r.WorkloadSteps)
	}
	return nil
}

// CheckFollows returns an error unless r is a valid successor of earlier.
func (r DiskLogRecord) CheckFollows(earlier DiskLogRecord) error {
	if r.Sequence != earlier.Sequence+1 {
		return fmt.Errorf("record %d follows record %d", r.Sequence, earlier.Sequence)
	}
	last := earlier.ChainHash
	switch r.BootNumber {
	case earlier.BootNumber:
		if r.BootID != earlier.BootID || r.StepsPerRecord != earlier.StepsPerRecord || r.MemoryPages != earlier.MemoryPages {
			return fmt.Errorf("record %d: another token (%v after %v) without a boot", r.Sequence, r.BootID, earlier.BootID)
		}
		if r.WorkloadSteps != earlier.WorkloadSteps+uint64(r.StepsPerRecord) || r.PagesWritten < earlier.PagesWritten {
			return fmt.Errorf("record %d: counter %d follows %d (every %d)", r.Sequence, r.WorkloadSteps, earlier.WorkloadSteps, r.StepsPerRecord)
		}
	case earlier.BootNumber + 1:
		if r.BootID == earlier.BootID || r.WorkloadSteps != uint64(r.StepsPerRecord) {
			return fmt.Errorf("record %d: a new boot begins with token %v, counter %d", r.Sequence, r.BootID, r.WorkloadSteps)
		}
		last = InitialChainHash(earlier.ChainHash, r.BootID)
	default:
		return fmt.Errorf("record %d: boot %d follows boot %d", r.Sequence, r.BootNumber, earlier.BootNumber)
	}
	if r.StepsPerRecord == 1 && r.PreviousChainHash != last {
		return fmt.Errorf("record %d: the chain is broken: it continues from %v, but the previous record ended in %v", r.Sequence, r.PreviousChainHash, last)
	}
	return nil
}
