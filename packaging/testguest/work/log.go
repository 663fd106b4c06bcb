package work

import (
	"bytes"
	"fmt"
	"io"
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
