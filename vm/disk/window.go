package disk

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"encoding/hex"
	"io"
	"math/bits"
)

// qemu-img is slow on large holes: it reads them as data in a VHDX, and looks up each of their
// grains (clusters) in a VMDK. This file finds the large holes in the allocation tables of both
// formats, so that qemu-img is given only the ranges between them.

// window is a range of an image's disk, in bytes. A length of 0 reaches to the end of the disk,
// so the zero window is the whole disk.
type window struct{ offset, length int64 }

const (
	// minGap is the size of the smallest hole that is skipped. Each skipped hole costs one more run
	// of qemu-img.
	minGap = 1 << 30
	// maxMapped is the largest virtual size for which the allocation tables are read.
	maxMapped = 64 << 40
)

// options wraps the options of a QEMU block node in a raw node that exposes only the byte range w.
func (w window) options(node map[string]any) map[string]any {
	if w == (window{}) {
		return node
	}
	options := map[string]any{"driver": "raw", "offset": w.offset, "file": node}
	if w.length > 0 {
		options["size"] = w.length
	}
	return options
}

// allocationTable iterates over the top-level allocation table of a VMDK or VHDX image.
type allocationTable struct {
	size, unit int64 // virtual size, and bytes covered by one entry
	// next reads the next entry, and reports whether its range may hold data.
	next func() (used bool, err error)
}

// windows returns the byte ranges of the disk that together hold all of the image's data, and their
// total length. For an image that it cannot parse it returns the whole disk, leaving qemu-img to
// report any error.
func (s SourceImage) windows(ctx context.Context) (found []window, total int64) {
	open := map[string]func(*io.SectionReader) (allocationTable, bool){"vmdk": grainDirectory, "vhdx": blockAllocationTable}[s.Format]
	if open == nil || s.Backing != nil || len(s.Extents) > 0 {
		return []window{{}}, 0
	}
	err := s.WithReader(func(r *io.SectionReader) error {
		table, ok := open(r)
		if !ok || table.size <= 0 || table.size > maxMapped {
			return errDamaged
		}
		found = []window{{}}
		for at := int64(0); at < table.size; at += table.unit {
			used, err := table.next()
			if err := cmp.Or(err, ctx.Err()); err != nil {
				return err
			}
			if !used && at > 0 && at+table.unit < table.size { // the first and last ranges are always included
				continue
			}
			if last := found[len(found)-1]; at-last.offset-last.length >= minGap {
				found, total = append(found, window{offset: at}), total+last.length
			}
			last := &found[len(found)-1]
			last.length = at + table.unit - last.offset
		}
		last := &found[len(found)-1]
		last.length, total = 0, total+table.size-last.offset
		return nil
	})
	if err != nil {
		return []window{{}}, 0
	}
	return found, total
}

var littleEndian = binary.LittleEndian

// bytesAt returns length bytes at offset at, or nil if the image is too short.
func bytesAt(r *io.SectionReader, at, length int64) []byte {
	data := make([]byte, length)
	if n, _ := r.ReadAt(data, at); n < len(data) {
		return nil
	}
	return data
}

// grainDirectory opens the grain directory of a single-file sparse VMDK.
func grainDirectory(r *io.SectionReader) (table allocationTable, ok bool) {
	const inFooter = 1<<64 - 1
	header := bytesAt(r, 0, 512)
	if header != nil && littleEndian.Uint64(header[56:]) == inFooter && r.Size()%512 == 0 {
		header = bytesAt(r, r.Size()-1024, 512)
	}
	if header == nil || string(header[:4]) != "KDMV" {
		return table, false
	}
	sectors, grain := littleEndian.Uint64(header[12:]), littleEndian.Uint64(header[20:])
	perTable, directory := littleEndian.Uint32(header[44:]), littleEndian.Uint64(header[56:])
	if sectors > maxMapped/512 || grain < 8 || grain > 1<<21 || perTable != 512 || directory > uint64(r.Size()/512) {
		return table, false
	}
	entries, entry := bufio.NewReader(io.NewSectionReader(r, int64(directory)*512, r.Size())), make([]byte, 4)
	grains, empty := make([]byte, 4*perTable), make([]byte, 4*perTable)
	return allocationTable{int64(sectors) * 512, int64(grain) * int64(perTable) * 512, func() (bool, error) {
		if _, err := io.ReadFull(entries, entry); err != nil || littleEndian.Uint32(entry) == 0 {
			return false, err
		}
		// A grain table may exist but be empty, because only stream-optimized images omit empty
		// tables. Read it to find out.
		_, err := r.ReadAt(grains, int64(littleEndian.Uint32(entry))*512)
		return !bytes.Equal(grains, empty), err
	}}, true
}

// GUIDs of a VHDX's regions and metadata items, in the byte order of the file.
const (
	vhdxTable      = "6677c22d23f600429d64115e9bfd4a08"
	vhdxMetadata   = "06a27c8b90479a4bb8fe575f050f886e"
	vhdxParameters = "3767a1ca36fa434db3b633f0aa44e76b"
	vhdxDiskSize   = "2442a52f1bcd7648b2115dbed83bf4b8"
	vhdxSectorSize = "1dbf41816fa90947ba47f233a8faab5f"
)

// vhdxEntry returns the 8 bytes after a GUID in a table with count entries of 32 bytes, or 0.
func vhdxEntry(entries []byte, count int64, guid string) uint64 {
	for ; count > 0 && len(entries) >= 32; count, entries = count-1, entries[32:] {
		if hex.EncodeToString(entries[:16]) == guid {
			return littleEndian.Uint64(entries[16:])
		}
	}
	return 0
}

// blockAllocationTable opens the BAT of a VHDX. qemu-img rejects an image whose log has not been
// replayed, so the table in the file is current.
func blockAllocationTable(r *io.SectionReader) (table allocationTable, ok bool) {
	regions := bytesAt(r, 192<<10, 64<<10)
	if regions == nil || string(regions[:4]) != "regi" {
		return table, false
	}
	region := func(guid string) int64 {
		return int64(vhdxEntry(regions[16:], int64(littleEndian.Uint32(regions[8:])), guid))
	}
	tableAt, metadataAt := region(vhdxTable), region(vhdxMetadata)
	metadata := bytesAt(r, metadataAt, 64<<10)
	if tableAt <= 0 || tableAt > r.Size() || metadata == nil || string(metadata[:8]) != "metadata" {
		return table, false
	}
	item := func(guid string) uint64 { // the item's first 8 bytes, or 0
		at := uint32(vhdxEntry(metadata[32:], int64(littleEndian.Uint16(metadata[10:])), guid))
		if value := bytesAt(r, metadataAt+int64(at), 8); at != 0 && value != nil {
			return littleEndian.Uint64(value)
		}
		return 0
	}
	const hasParent = 2 << 32
	parameters, sector := item(vhdxParameters), int64(uint32(item(vhdxSectorSize)))
	block := uint32(parameters)
	if parameters&hasParent != 0 || block < 1<<20 || block > maxBlock || bits.OnesCount32(block) != 1 || sector != 512 && sector != 4096 {
		return table, false
	}
	entries, entry := bufio.NewReader(io.NewSectionReader(r, tableAt, r.Size())), make([]byte, 8)
	perChunk, index := sector<<23/int64(block), int64(0)
	return allocationTable{int64(item(vhdxDiskSize)), int64(block), func() (bool, error) {
		if index > 0 && index%perChunk == 0 { // a sector bitmap entry follows each chunk
			if _, err := entries.Discard(len(entry)); err != nil {
				return false, err
			}
		}
		index++
		_, err := io.ReadFull(entries, entry)
		const unmapped = 3 // block states up to this value read as zeros
		return entry[0]&7 > unmapped, err
	}}, true
}
