package work

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"unsafe"
)

// DirectIOFile is a block device or a file, opened for direct I/O.
type DirectIOFile interface {
	io.ReaderAt
	io.WriterAt
}

// SelfCheckingDiskLog appends records to a DirectIOFile. Before each append it verifies that the
// file still matches the state in the guest's memory.
type SelfCheckingDiskLog struct {
	name     string
	file     DirectIOFile
	slots    uint64
	last     DiskLogRecord
	previous DiskLogRecord // the record before the last one; zero until this process has appended a record
	buffer   []byte        // page-aligned buffer for direct I/O of up to three sectors
}

// OpenSelfCheckingDiskLog reads and validates the log in file. The caller supplies one page-aligned
// page, which the log uses as the buffer for all later I/O.
func OpenSelfCheckingDiskLog(name string, file DirectIOFile, slots int, alignedPage []byte) (*SelfCheckingDiskLog, DiskLogSummary, error) {
	content := PageAlignedBuffer(slots * RecordSize)
	if _, err := file.ReadAt(content, 0); err != nil {
		return nil, DiskLogSummary{}, fmt.Errorf("%s: read the log: %w", name, err)
	}
	h, err := ValidateDiskLog(content)
	if err != nil {
		return nil, h, fmt.Errorf("%s: %w", name, err)
	}
	l := &SelfCheckingDiskLog{name: name, file: file, slots: uint64(slots), last: h.Last, buffer: alignedPage}
	// The slot after the last record must be zero. Rewrite it, because a crash may have lost that
	// write.
	clear(alignedPage[:RecordSize])
	if err := l.write(slot(h.Last.Sequence+1, l.slots), alignedPage[:RecordSize]); err != nil {
		return nil, h, err
	}
	return l, h, nil
}

// LastRecord returns the newest record.
func (l *SelfCheckingDiskLog) LastRecord() DiskLogRecord { return l.last }

// Append verifies the file with VerifyTail and then writes r, followed by a zero sector.
func (l *SelfCheckingDiskLog) Append(r DiskLogRecord) error {
	if err := l.VerifyTail(); err != nil {
		return err
	}
	at := slot(r.Sequence, l.slots)
	r.AppendEncoded(l.buffer[:0])
	clear(l.buffer[RecordSize : 2*RecordSize])
	if err := l.write(at, l.buffer[:2*RecordSize]); err != nil {
		return err
	}
	l.previous, l.last = l.last, r
	return nil
}

// VerifyTail reads the last two records and the slot after them back from the disk, and fails if
// they differ from what was written. The last record alone could not reveal a failover to a stale
// disk, because a write that was in flight during the failover completes on that disk. Adjacent
// slots are read together, because each read takes a millisecond under emulation.
func (l *SelfCheckingDiskLog) VerifyTail() error {
	if l.last.Sequence == 0 {
		return l.checkNext(slot(1, l.slots))
	}
	at, expected := slot(l.last.Sequence, l.slots), []DiskLogRecord{l.last}
	if at > 0 && l.previous.Sequence > 0 {
		at, expected = at-1, []DiskLogRecord{l.previous, l.last}
	}
	sectors := l.buffer[:min(uint64(len(expected))+1, l.slots-at)*RecordSize]
	if err := l.read(at, sectors); err != nil {
		return err
	}
	for _, r := range expected {
		if have := sectors[:RecordSize]; !bytes.Equal(have, r.AppendEncoded(nil)) {
			return fmt.Errorf("%s and memory are of different instants: memory wrote record %d (counter %d), the disk holds %s",
				l.name, r.Sequence, r.WorkloadSteps, describeSector(have))
		}
		sectors = sectors[RecordSize:]
	}
	if len(sectors) > 0 {
		return l.checkZero(sectors)
	}
	return l.checkNext(0)
}

// checkNext reads the slot after the last record and verifies that it is zero.
func (l *SelfCheckingDiskLog) checkNext(at uint64) error {
	sector := l.buffer[:RecordSize]
	if err := l.read(at, sector); err != nil {
		return err
	}
	return l.checkZero(sector)
}

// checkZero returns an error unless sector, the slot after the last record, is zero.
func (l *SelfCheckingDiskLog) checkZero(sector []byte) error {
	if !isZero(sector) {
		return fmt.Errorf("%s and memory are of different instants: after record %d (counter %d) the disk holds %s",
			l.name, l.last.Sequence, l.last.WorkloadSteps, describeSector(sector))
	}
	return nil
}

func (l *SelfCheckingDiskLog) read(at uint64, sectors []byte) error {
	if _, err := l.file.ReadAt(sectors, int64(at*RecordSize)); err != nil {
		return fmt.Errorf("%s: read slot %d of the log: %w", l.name, at, err)
	}
	return nil
}

// write writes sectors starting at slot at, wrapping around at the end of the log.
func (l *SelfCheckingDiskLog) write(at uint64, sectors []byte) error {
	for len(sectors) > 0 {
		n := min(uint64(len(sectors)), (l.slots-at)*RecordSize)
		if _, err := l.file.WriteAt(sectors[:n], int64(at*RecordSize)); err != nil {
			return fmt.Errorf("%s: write slot %d of the log: %w", l.name, at, err)
		}
		sectors, at = sectors[n:], 0
	}
	return nil
}

func describeSector(sector []byte) string {
	if isZero(sector) {
		return "nothing"
	}
	r, err := parseRecord(sector)
	if err != nil {
		return err.Error()
	}
	return fmt.Sprintf("record %d (counter %d, boot %d, token %v)", r.Sequence, r.WorkloadSteps, r.BootNumber, r.BootID)
}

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
	case r.Sequence == 0 || r.BootNumber == 0 || r.StepsPerRecord == 0 || r.MemoryPages == 0 ||
		r.WorkloadSteps == 0 || r.WorkloadSteps%uint64(r.StepsPerRecord) != 0:
		return fmt.Errorf("record %d: impossible numbers (boot %d, counter %d, every %d, pages %d)",
			r.Sequence, r.BootNumber, r.WorkloadSteps, r.StepsPerRecord, r.MemoryPages)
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

// DiskLogMaxRecords is the number of records that fit into the workload's on-disk log, which is a ring
// buffer.
const DiskLogMaxRecords = 4096

// DiskLogBytes is the size of a log in bytes.
const DiskLogBytes = DiskLogMaxRecords * RecordSize

// DiskLogSummary summarizes the records in a log.
type DiskLogSummary struct {
	Records int           // number of records currently in the log
	First   DiskLogRecord // oldest
	Last    DiskLogRecord // newest; zero in an empty log
}

// ValidateDiskLog validates the workload's log as read from the disk of a stopped guest. Every
// record must be valid and follow its predecessor, with no gaps and nothing after the last record.
// An append writes two sectors, the record and a zero sector after it, and a crash may lose either
// of them. That is the only damage that ValidateDiskLog tolerates.
func ValidateDiskLog(log []byte) (DiskLogSummary, error) {
	slots := uint64(len(log) / RecordSize)
	records := make([]*DiskLogRecord, slots)
	var h DiskLogSummary
	for i := range slots {
		sector := log[i*RecordSize:][:RecordSize]
		if isZero(sector) {
			continue
		}
		r, err := parseRecord(sector)
		if err != nil {
			return h, fmt.Errorf("slot %d of the log: %w", i, err)
		}
		if err := r.CheckConsistent(); err != nil {
			return h, err
		}
		if slot(r.Sequence, slots) != i {
			return h, fmt.Errorf("record %d is in slot %d of the log", r.Sequence, i)
		}
		records[i] = &r
		h.Records++
		if r.Sequence > h.Last.Sequence {
			h.Last = r
		}
	}
	if h.Records == 0 {
		return h, nil
	}
	return h, h.walk(records)
}

// walk follows the records' hash chain backwards from the newest record, and fails unless it
// reaches every record in the log.
func (h *DiskLogSummary) walk(records []*DiskLogRecord) error {
	slots := uint64(len(records))
	h.First = h.Last
	visited := 1
	for h.First.Sequence > 1 {
		earlier := records[slot(h.First.Sequence-1, slots)]
		if earlier == nil || earlier.Sequence >= h.First.Sequence {
			break
		}
		if err := h.First.CheckFollows(*earlier); err != nil {
			return err
		}
		h.First = *earlier
		visited++
	}
	if visited != h.Records {
		return fmt.Errorf("record %d is the newest, %d records lead to it, but the log holds %d", h.Last.Sequence, visited, h.Records)
	}
	// A full log has one record fewer than slots, because the slot after the newest record is zero.
	// It has two fewer if a crash tore the last append.
	if want := min(h.Last.Sequence, slots-2); uint64(visited) < want {
		return fmt.Errorf("record %d is missing: the log holds only %d records up to %d", h.First.Sequence-1, visited, h.Last.Sequence)
	}
	return nil
}

// slot returns the index of the slot for a sequence number.
func slot(sequence, slots uint64) uint64 { return (sequence - 1) % slots }

var zero [RecordSize]byte

// isZero reports whether a sector is all zeroes. It uses bytes.Equal because a byte-by-byte loop
// over an empty log would take 0.1 s in an emulated guest.
func isZero(sector []byte) bool { return bytes.Equal(sector, zero[:]) }

// PageAlignedBuffer returns a zeroed, page-aligned buffer, as direct I/O requires.
func PageAlignedBuffer(size int) []byte {
	b := make([]byte, size+PageSize)
	skip := -uintptr(unsafe.Pointer(unsafe.SliceData(b))) % PageSize
	return b[skip:][:size:size]
}

// HalfCompressibleBuffer returns a buffer that compresses to half its size: each page is half
// random data and half zeroes.
func HalfCompressibleBuffer(size int) []byte {
	b, random := PageAlignedBuffer(size), rand.NewChaCha8([32]byte{})
	for at := 0; at+PageSize <= size; at += PageSize {
		_, _ = random.Read(b[at:][:PageSize/2])
	}
	return b
}
