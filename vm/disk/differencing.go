package disk

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"vmctl/store/sparse"
)

// VirtualBox stores a guest's writes after a snapshot in a differencing VDI or VHD. QEMU can read
// neither, so this file applies them to a copy of their base image.

// isDifferencing reports whether the top layer of s is a differencing VDI or VHD.
func (s SourceImage) isDifferencing() bool {
	return s.Backing != nil && (s.Format == "vdi" || s.Format == "vpc")
}

// diffRange is a range of the disk that a differencing image overrides.
type diffRange struct {
	to, length int64
	from       int64 // offset in the image file, or the constant zeroed if the range reads as zeros
}

const zeroed = -1

// Limits of the block size and the block count of a differencing image. maxBlocks is enough for 64
// TiB in blocks of 1 MiB.
const (
	minBlock, maxBlock = 512, 256 << 20
	maxBlocks          = 1 << 26
)

// walkDifferencing calls visit for each range of a differencing image, and returns its virtual
// size.
func walkDifferencing(ctx context.Context, format string, r *io.SectionReader, visit func(diffRange) error) (size int64, err error) {
	checked := func(span diffRange) error {
		if span.from != zeroed && span.from+span.length > r.Size() {
			return errDamaged
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		return visit(span)
	}
	if format == "vdi" {
		size, err = walkVDI(r, checked)
	} else {
		size, err = walkVHD(r, checked)
	}
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		err = errDamaged
	}
	return size, err
}

// walkBlockTable reads the block allocation table of a VDI or VHD, which starts at file offset at.
// For each block that is not marked free, it calls visit with the table entry and the block's
// offset and length on the virtual disk.
func walkBlockTable(r *io.SectionReader, order binary.ByteOrder, at, entries, block, size int64, visit func(entry uint32, to, length int64) error) error {
	if at < 0 || at > r.Size() || block < minBlock || block > maxBlock || block%512 != 0 || size <= 0 || size > entries*block || size/block > maxBlocks {
		return errDamaged
	}
	table := bufio.NewReader(io.NewSectionReader(r, at, entries*4))
	entry, allocated := make([]byte, 4), int64(0)
	for to := int64(0); to < size; to += block {
		if _, err := io.ReadFull(table, entry); err != nil {
			return err
		}
		const free, zero = 0xffffffff, 0xfffffffe
		value, length := order.Uint32(entry), min(block, size-to)
		if value == free {
			continue
		}
		if value != zero {
			allocated += length
		}
		if allocated > r.Size() { // overlapping blocks would let a small file cause a lot of work
			return errDamaged
		}
		if err := visit(value, to, length); err != nil {
			return err
		}
	}
	return nil
}

func walkVDI(r *io.SectionReader, visit func(diffRange) error) (int64, error) {
	header := make([]byte, 0x200)
	if _, err := r.ReadAt(header, 0); err != nil {
		return 0, err
	}
	field := func(at int) int64 { return int64(binary.LittleEndian.Uint32(header[at:])) }
	table, data, block, extra, entries := field(0x154), field(0x158), field(0x178), field(0x17c), field(0x180)
	size := int64(binary.LittleEndian.Uint64(header[0x170:]))
	if extra > maxBlock {
		return 0, errDamaged
	}
	return size, walkBlockTable(r, binary.LittleEndian, table, entries, block, size, func(entry uint32, to, length int64) error {
		if entry == 0xfffffffe {
			return visit(diffRange{to, length, zeroed})
		}
		return visit(diffRange{to, length, data + int64(entry)*(block+extra) + extra})
	})
}

func walkVHD(r *io.SectionReader, visit func(diffRange) error) (int64, error) {
	footer, header := make([]byte, 512), make([]byte, 64)
	if _, err := r.ReadAt(footer, 0); err != nil {
		return 0, err
	}
	if _, err := r.ReadAt(header, int64(binary.BigEndian.Uint64(footer[16:]))); err != nil || !bytes.HasPrefix(header, []byte("cxsparse")) {
		return 0, errDamaged
	}
	size, table := int64(binary.BigEndian.Uint64(footer[48:])), int64(binary.BigEndian.Uint64(header[16:]))
	entries, block := int64(binary.BigEndian.Uint32(header[28:])), int64(binary.BigEndian.Uint32(header[32:]))
	// Each block starts with a bitmap of the sectors present in it, padded to whole sectors.
	bitmap := make([]byte, (min(block, maxBlock)/512+4095)/4096*512)
	has := func(at int64) bool { return bitmap[at/512/8]&(0x80>>(at/512%8)) != 0 }
	return size, walkBlockTable(r, binary.BigEndian, table, entries, block, size, func(entry uint32, to, length int64) error {
		if _, err := r.ReadAt(bitmap, int64(entry)*512); err != nil {
			return err
		}
		for at := int64(0); at < length; at += 512 {
			begin := at
			for at < length && has(at) {
				at += 512
			}
			if at == begin {
				continue
			}
			if err := visit(diffRange{to + begin, min(at, length) - begin, int64(entry)*512 + int64(len(bitmap)) + begin}); err != nil {
				return err
			}
		}
		return nil
	})
}

// examineDifferencing validates a differencing image and adds its sizes to those of its base.
func examineDifferencing(ctx context.Context, s SourceImage, base SourceImageSizes) (image SourceImageSizes, err error) {
	image.DataSize = base.DataSize
	err = s.WithReader(func(r *io.SectionReader) (err error) {
		image.Size, err = walkDifferencing(ctx, s.Format, r, func(span diffRange) error {
			if span.from != zeroed {
				image.DataSize += span.length
			}
			return nil
		})
		return err
	})
	if err != nil {
		return image, fmt.Errorf("%s: %w", s.Path, err)
	}
	image.Size = max(image.Size, base.Size)
	image.DataSize = min(image.DataSize, image.Size)
	return image, nil
}

// applyDifferencing writes a differencing image over the raw copy of its base at path.
func applyDifferencing(ctx context.Context, s SourceImage, path string) (err error) {
	target, err := OpenWriter(ctx, path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, target.Close()) }()
	buffer, zeroes := make([]byte, 1<<20), make([]byte, 1<<20)
	return s.WithReader(func(r *io.SectionReader) error {
		_, err := walkDifferencing(ctx, s.Format, r, func(span diffRange) error {
			for done := int64(0); done < span.length; done += int64(len(buffer)) {
				length := min(int64(len(buffer)), span.length-done)
				part := zeroes[:length]
				if span.from != zeroed {
					part = buffer[:length]
					if _, err := r.ReadAt(part, span.from+done); err != nil {
						return err
					}
				}
				file, isFile := target.(fileWriter)
				if isFile && bytes.Equal(part, zeroes[:length]) && sparse.PunchHole(int(file.Fd()), span.to+done, length) == nil {
					continue
				}
				if err := CheckFreeSpaceReserve(path, length); err != nil {
					return err
				}
				if _, err := target.WriteAt(part, span.to+done); err != nil {
					return err
				}
			}
			return nil
		})
		return err
	})
}
