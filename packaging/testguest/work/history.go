package work

import (
	"bytes"
	"fmt"
)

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
