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
	Sequence uint64 // record number since the disk was empty, starting at 1
	Boot     uint32 // boot number since the disk was empty, starting at 1
	Every    uint32 // workload steps between two records
	Counter  uint64 // workload steps since this boot
	Token    BootID
	Written  uint64       // total number of pages rewritten
	Pages    uint32       // memory size in pages
	Previous ChainHash    // value of the hash chain before this step
	Chain    ChainHash    // value of the hash chain after this step
	Sample   MemorySample // the bytes of memory that this step added to the hash chain
}

// AppendEncoded appends the record's encoding, RecordSize bytes, to b.
func (r DiskLogRecord) AppendEncoded(b []byte) []byte {
	start := len(b)
	le := binary.LittleEndian
	b = append(b, magic[:]...)
	b = le.AppendUint64(b, r.Sequence)
	b = le.AppendUint32(b, r.Boot)
	b = le.AppendUint32(b, r.Every)
	b = le.AppendUint64(b, r.Counter)
	b = append(b, r.Token[:]...)
	b = le.AppendUint64(b, r.Written)
	b = le.AppendUint32(b, r.Pages)
	b = append(b, r.Previous[:]...)
	b = append(b, r.Chain[:]...)
	b = append(b, r.Sample[:]...)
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
	r.Boot = le.Uint32(sector[16:])
	r.Every = le.Uint32(sector[20:])
	r.Counter = le.Uint64(sector[24:])
	r.Token = BootID(sector[32:])
	r.Written = le.Uint64(sector[48:])
	r.Pages = le.Uint32(sector[56:])
	r.Previous = ChainHash(sector[60:])
	r.Chain = ChainHash(sector[92:])
	r.Sample = MemorySample(sector[124:])
	return r, nil
}

// CheckConsistent returns an error unless the record is self-consistent: its memory sample must
// match the expected memory content, and its hash chain value must follow from that sample.
func (r DiskLogRecord) CheckConsistent() error {
	switch {
	case r.Sequence == 0 || r.Boot == 0 || r.Every == 0 || r.Pages == 0 || r.Counter == 0 || r.Counter%uint64(r.Every) != 0:
		return fmt.Errorf("record %d: impossible numbers (boot %d, counter %d, every %d, pages %d)", r.Sequence, r.Boot, r.Counter, r.Every, r.Pages)
	case r.Sample != expectedSample(r.Token, r.Previous, uint64(r.Pages), r.Written):
		return fmt.Errorf("record %d: the memory sample is not of this instant (counter %d, %d pages written)", r.Sequence, r.Counter, r.Written)
	case r.Chain != NextChainHash(r.Previous, r.Counter, r.Sample):
		return fmt.Errorf("record %d: the chain does not follow from its own link (counter %d)", r.Sequence, r.Counter)
	}
	return nil
}

// CheckFollows returns an error unless r is a valid successor of earlier.
func (r DiskLogRecord) CheckFollows(earlier DiskLogRecord) error {
	if r.Sequence != earlier.Sequence+1 {
		return fmt.Errorf("record %d follows record %d", r.Sequence, earlier.Sequence)
	}
	last := earlier.Chain
	switch r.Boot {
	case earlier.Boot:
		if r.Token != earlier.Token || r.Every != earlier.Every || r.Pages != earlier.Pages {
			return fmt.Errorf("record %d: another token (%v after %v) without a boot", r.Sequence, r.Token, earlier.Token)
		}
		if r.Counter != earlier.Counter+uint64(r.Every) || r.Written < earlier.Written {
			return fmt.Errorf("record %d: counter %d follows %d (every %d)", r.Sequence, r.Counter, earlier.Counter, r.Every)
		}
	case earlier.Boot + 1:
		if r.Token == earlier.Token || r.Counter != uint64(r.Every) {
			return fmt.Errorf("record %d: a new boot begins with token %v, counter %d", r.Sequence, r.Token, r.Counter)
		}
		last = InitialChainHash(earlier.Chain, r.Token)
	default:
		return fmt.Errorf("record %d: boot %d follows boot %d", r.Sequence, r.Boot, earlier.Boot)
	}
	if r.Every == 1 && r.Previous != last {
		return fmt.Errorf("record %d: the chain is broken: goes on from %v, the record before ended in %v", r.Sequence, r.Previous, last)
	}
	return nil
}
