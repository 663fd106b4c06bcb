package disk

import (
	"encoding/binary"
	"io"

	"vmctl/store/sparse"
)

const (
	viewClusterBits = 16
	viewCluster     = 1 << viewClusterBits
	viewEntrySize   = 8
	// The first cluster has the header, and the second an empty refcount table, which QEMU does not use in a read-only image.
	viewL1Offset = 2 * viewCluster
)

// MappedReader is a disk that does not change, and knows its holes.
type MappedReader interface {
	io.ReaderAt
	Size() int64
	// DataRanges returns the parts of a range that may have other bytes than zero.
	DataRanges(within sparse.Range) (sparse.Ranges, error)
}

// Qcow2View presents a disk as a read-only qcow2 image, whose tables are computed when they are read. As a backing file, it lets
// a stream job skip the holes, which count as allocated in a raw one. Running QEMUs have cached its layout, so that must not change.
type Qcow2View struct{ Disk MappedReader }

func viewClusters(bytes int64) int64 { return (bytes + viewCluster - 1) / viewCluster }

// layout returns the number of L2 tables, and where they and the disk's content begin.
func (v Qcow2View) layout() (tables, l2Offset, dataOffset int64) {
	tables = viewClusters(viewClusters(v.Disk.Size()) * viewEntrySize)
	l2Offset = viewL1Offset + viewClusters(tables*viewEntrySize)*viewCluster
	return tables, l2Offset, l2Offset + tables*viewCluster
}

// Size returns the length of the image file.
func (v Qcow2View) Size() int64 {
	_, _, dataOffset := v.layout()
	return dataOffset + viewClusters(v.Disk.Size())*viewCluster
}

// ReadAt reads within the image file. What QEMU reads to open it needs no access to the disk.
func (v Qcow2View) ReadAt(p []byte, offset int64) (int, error) {
	tables, l2Offset, dataOffset := v.layout()
	end := offset + int64(len(p))
	clear(p)
	put := func(at int64, data []byte) {
		if at < end && at+int64(len(data)) > offset {
			copy(p[max(0, at-offset):], data[max(0, offset-at):])
		}
	}
	// Entry i of a table points to cluster i of its target.
	putEntries := func(table, first, last, target int64) {
		var entry [viewEntrySize]byte
		for i := first; i < last; i++ {
			binary.BigEndian.PutUint64(entry[:], uint64(target+i*viewCluster))
			put(table+i*viewEntrySize, entry[:])
		}
	}
	wantedEntries := func(table, count int64) (first, last int64) {
		return max(0, offset-table) / viewEntrySize, min(count, (end-table+viewEntrySize-1)/viewEntrySize)
	}
	put(0, v.header(tables))
	first, last := wantedEntries(viewL1Offset, tables)
	putEntries(viewL1Offset, first, last, l2Offset)
	if first, last = wantedEntries(l2Offset, viewClusters(v.Disk.Size())); first < last {
		ranges, err := v.Disk.DataRanges(sparse.Between(first*viewCluster, min(last*viewCluster, v.Disk.Size())))
		if err != nil {
			return 0, err
		}
		for _, r := range ranges {
			putEntries(l2Offset, r.Start/viewCluster, viewClusters(r.End), dataOffset)
		}
	}
	if from, to := max(offset, dataOffset), min(end, dataOffset+v.Disk.Size()); from < to {
		if n, err := v.Disk.ReadAt(p[from-offset:to-offset], from-dataOffset); int64(n) < to-from {
			return 0, err
		}
	}
	return len(p), nil
}

// header returns a header of version 2, which has no field that the view does not need.
func (v Qcow2View) header(tables int64) []byte {
	const sector = 512 // QEMU rounds a raw image's size up, and a qcow2 image's down
	h, order := make([]byte, qcow2V2HeaderLength), binary.BigEndian
	copy(h, qcow2Magic)
	order.PutUint32(h[qcow2VersionOffset:], 2)
	order.PutUint32(h[20:], viewClusterBits)
	order.PutUint64(h[24:], uint64((v.Disk.Size()+sector-1)/sector*sector))
	order.PutUint32(h[36:], uint32(tables))
	order.PutUint64(h[40:], viewL1Offset)
	order.PutUint64(h[48:], viewCluster) // the refcount table, and its length
	order.PutUint32(h[56:], 1)
	return h
}
