package undo

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"vmctl/store/durable"
	"vmctl/store/filelock"
	"vmctl/vm/disk"
)

// A disk grows only while it is closed, and only if the caller states the old size. An image that
// is too short for any other reason is damaged.
//
// Undo records written before the disk grew stay valid: the new part counts as zeroes at every
// earlier marker, and writes to it are logged like any others. If the old size was not a multiple
// of the block size, old records cover only part of the last block; see record.fullBlocks.

// GrowImage durably extends the image at path from one size to another. The new part reads as
// zeroes. The image may already have the new size, so an interrupted GrowImage is simply repeated.
// After ErrWrongDiskSize or errInUse nothing has changed.
func GrowImage(files durable.FileSystem, path string, oldSize, newSize int64) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("grow replica disk %s from %d bytes to %d: %w", path, oldSize, newSize, err)
		}
	}()
	image, err := files.Open(path, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, filelock.UnlockAndClose(image.File)) }()
	if err := lockImage(image, path); err != nil {
		return err
	}
	size, err := image.Seek(0, io.SeekEnd)
	if err != nil {
		return err
	}
	switch {
	case size == 0 && oldSize <= newSize: // creation was interrupted; Open completes it
		return nil
	case oldSize > newSize, size != newSize && (size != oldSize || disk.IsDevice(path)): // a device must have grown already
		return fmt.Errorf("%w: %d bytes", ErrWrongDiskSize, size)
	case size == oldSize && oldSize < newSize:
		if err := image.Truncate(newSize); err != nil {
			return err
		}
	}
	return image.Sync()
}

// isValidSegmentHeader reports whether head is a segment header for this disk, at its current size
// or a smaller one.
func isValidSegmentHeader(head []byte, sequence uint64, diskSize int64) bool {
	size := int64(binary.LittleEndian.Uint64(head[16:]))
	if size <= 0 || size > diskSize {
		return false
	}
	var want [headerSize]byte
	putHeader(want[:], magicSegment, sequence, 0, size, nil)
	return [headerSize]byte(head) == want
}

// fullBlocks returns the range of blocks that an undo record covers completely. A record can end
// within a block if the disk ended there and has since grown. That block is excluded.
func (r record) fullBlocks(diskSize int64) (first, end int64) {
	first, end = r.blocks()
	if last := r.offset + r.length; last%blockSize != 0 && last < diskSize {
		end--
	}
	return first, end
}
