package undo

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
)

// loadHold opens the pre-resync undo log left by a previous process, if there is one.
func (d *Disk) loadHold() error {
	if _, err := os.Stat(d.holdPath()); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	var err error
	d.held, err = d.openHold(d.holdPath())
	return err
}

// openHold opens a pre-resync undo log or a diverged-block log, which have the same format. The
// caller must close a non-nil segment, even after an error.
func (d *Disk) openHold(path string) (*segment, error) {
	s, err := openSegment(d.files, path, 0, d.size)
	if err != nil {
		return nil, err
	}
	s.hold, s.saved = true, blockSet{}
	return s, d.resumeHold(s)
}

func (d *Disk) resumeHold(s *segment) error {
	if s.damage != nil {
		return nil
	}
	all, end, err := d.durableRecords(s)
	if errors.Is(err, ErrDamaged) {
		s.damage = err
		return nil
	}
	if err != nil {
		return err
	}
	for _, r := range all {
		s.saved.add(r.fullBlocks(d.size))
	}
	if end < s.end {
		if err := s.file.Truncate(end); err != nil {
			return fmt.Errorf("truncate the torn tail of the undo log: %w", err)
		}
		s.end = end
	}
	// The previous process may not have synced its last records.
	return s.syncLocked()
}

// durableRecords returns the intact records of a pre-resync undo log or a diverged-block log, and
// the offset at which they end. Each record header stores how much of the log was synced when the
// record was written. A power loss can tear only later records, so durableRecords verifies the data
// of those alone, and stops at the first torn one.
func (d *Disk) durableRecords(s *segment) (all []record, end int64, err error) {
	var listed []record
	var durableEnd int64
	end = headerSize
	for end+headerSize <= s.end {
		r, err := s.recordAt(d.size, end)
		if errors.Is(err, ErrDamaged) || err == nil && (r.next() > s.end || int64(r.stamp) > end) {
			break
		}
		if err != nil {
			return nil, 0, err
		}
		listed, end, durableEnd = append(listed, r), r.next(), max(durableEnd, int64(r.stamp))
	}
	buf := make([]byte, maxRecord)
	if err := d.checkTornTail(s, end, buf); err != nil {
		return nil, 0, err
	}
	end = headerSize
	for _, r := range listed {
		if r.data-headerSize >= durableEnd {
			if _, err := s.readContent(r, buf); errors.Is(err, ErrDamaged) {
				break
			} else if err != nil {
				return nil, 0, err
			}
		}
		all, end = append(all, r), r.next()
	}
	return all, end, nil
}

// checkTornTail distinguishes a write torn by a power loss from corruption. It scans the log beyond
// end, where the readable records stop. If an intact record there shows that the log had been
// synced past end, checkTornTail returns ErrDamaged.
func (d *Disk) checkTornTail(s *segment, end int64, buf []byte) error {
	magic := binary.LittleEndian.AppendUint32(nil, magicData)
	zeroMagic := binary.LittleEndian.AppendUint32(nil, magicZero)
	window := make([]byte, maxRecord)
	for from := end; from < s.end; from += int64(len(window)) {
		n, err := s.file.ReadAt(window, from)
		if err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("read the undo log: %w", err)
		}
		for at := 0; at+4 <= n; at += headerSize { // record lengths are multiples of headerSize
			if word := window[at : at+4]; !bytes.Equal(word, magic) && !bytes.Equal(word, zeroMagic) {
				continue
			}
			r, err := s.recordAt(d.size, from+int64(at))
			if err != nil || int64(r.stamp) <= end || r.next() > s.end {
				continue
			}
			if _, err := s.readContent(r, buf); err == nil {
				return fmt.Errorf("%w: the undo log is readable up to offset %d, but was durable up to %d", ErrDamaged, end, r.stamp)
			}
		}
	}
	return nil
}

// recordAt reads the record header at an offset in a pre-resync undo log.
func (s *segment) recordAt(diskSize, at int64) (record, error) {
	var head [headerSize]byte
	if _, err := s.file.ReadAt(head[:], at); err != nil {
		return record{}, fmt.Errorf("read the undo log: %w", err)
	}
	return parseHeader(head[:], binary.LittleEndian.Uint64(head[24:]), diskSize, at)
}

// verifyHold checks and returns all records of a pre-resync undo log.
func (d *Disk) verifyHold(s *segment) ([]record, error) {
	if s.damage != nil {
		return nil, s.damage
	}
	var all []record
	buf := make([]byte, maxRecord)
	for at := int64(headerSize); at < s.end; {
		r, err := s.recordAt(d.size, at)
		if err != nil {
			return nil, err
		}
		if _, err := s.readContent(r, buf); err != nil {
			return nil, err
		}
		all, at = append(all, r), r.next()
	}
	return all, nil
}
