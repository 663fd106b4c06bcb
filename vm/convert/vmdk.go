package convert

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"runtime"
	"sync"

	"github.com/klauspost/compress/zlib"
)

// SparseReader is a disk that can report where its data is.
type SparseReader interface {
	io.ReaderAt
	// NextDataRange returns the first range at or after from that may hold nonzero bytes, or io.EOF
	// if there is none.
	NextDataRange(from int64) (start, end int64, err error)
}

const (
	sectorSize     = 512
	grainSize      = 64 << 10 // bytes compressed as a unit
	grainsPerTable = 512      // entries in a grain table
	// firstGrainOffset is where the grains start, after the header and the descriptor.
	firstGrainOffset  = 64 << 10
	descriptorSectors = 20 // space for the descriptor, in sectors
	directoryAtEnd    = 1<<64 - 1
)

// Marker types of a streamOptimized VMDK.
const (
	markerEnd = iota
	markerTable
	markerDirectory
	markerFooter
)

// vmdkHeader is the header of a sparse extent, stored little-endian without padding.
type vmdkHeader struct {
	Magic, Version, Flags           uint32
	Capacity, Grain                 uint64
	Descriptor, DescriptorSize      uint64
	PerTable                        uint32
	SpareDirectory, Directory, Data uint64
	Unclean                         uint8
	Newlines                        [4]byte
	Compression                     uint16
	_                               [433]byte
}

type vmdkWriter struct {
	io.Writer
	at int64
}

func (w *vmdkWriter) Write(p []byte) (int, error) {
	n, err := w.Writer.Write(p)
	w.at += int64(n)
	return n, err
}

// pad writes zeros up to the next multiple of to.
func (w *vmdkWriter) pad(to int64) error {
	if rest := w.at % to; rest != 0 {
		_, err := w.Write(make([]byte, to-rest))
		return err
	}
	return nil
}

func (w *vmdkWriter) writePadded(values any) error {
	if err := binary.Write(w, binary.LittleEndian, values); err != nil {
		return err
	}
	return w.pad(sectorSize)
}

func (w *vmdkWriter) writeMarker(kind uint32, sectors uint64) error {
	return w.writePadded(struct {
		Sectors    uint64
		Size, Kind uint32
	}{sectors, 0, kind})
}

// WriteVMDK writes a disk of size bytes as a streamOptimized VMDK with the given content ID (CID),
// and returns the length of the file. onProgress receives the disk offset reached.
func WriteVMDK(ctx context.Context, out io.Writer, source SparseReader, size int64, contentID uint32, onProgress func(done int64)) (written int64, err error) {
	if size <= 0 || size%sectorSize != 0 {
		return 0, fmt.Errorf("a disk of %d bytes is not a whole number of sectors", size)
	}
	w := &vmdkWriter{Writer: out}
	head := vmdkHeader{
		Magic:          0x564d444b,
		Version:        3,
		Flags:          1 | 1<<16 | 1<<17,
		Capacity:       uint64(size / sectorSize),
		Grain:          grainSize / sectorSize,
		Descriptor:     1,
		DescriptorSize: descriptorSectors,
		PerTable:       grainsPerTable,
		Directory:      directoryAtEnd,
		Data:           firstGrainOffset / sectorSize,
		Newlines:       [4]byte{'\n', ' ', '\r', '\n'},
		Compression:    1,
	}
	text := vmdkDescriptor(size, contentID)
	if err := errors.Join(w.writePadded(head), w.writePadded([]byte(text)), w.pad(firstGrainOffset)); err != nil {
		return w.at, err
	}
	directory := make([]uint32, (size+grainsPerTable*grainSize-1)/(grainsPerTable*grainSize))
	for next := int64(0); next < size; {
		start, _, err := source.NextDataRange(next)
		if errors.Is(err, io.EOF) || err == nil && start >= size {
			break
		}
		if err != nil {
			return w.at, err
		}
		i := max(next, start) / (grainsPerTable * grainSize) // earlier tables are empty and are not written
		from := i * grainsPerTable * grainSize
		next = min(from+grainsPerTable*grainSize, size)
		grainTable, err := writeGrains(ctx, w, source, from, next)
		if err != nil {
			return w.at, err
		}
		if grainTable != nil {
			if err := w.writeMarker(markerTable, grainsPerTable*4/sectorSize); err != nil {
				return w.at, err
			}
			directory[i] = uint32(w.at / sectorSize)
			if err := w.writePadded(grainTable); err != nil {
				return w.at, err
			}
		}
		onProgress(next)
	}
	onProgress(size)
	if err := w.writeMarker(markerDirectory, uint64(len(directory)*4+sectorSize-1)/sectorSize); err != nil {
		return w.at, err
	}
	head.Directory = uint64(w.at / sectorSize)
	if w.at/sectorSize > 1<<32-1 {
		return w.at, errors.New("the disk has more data than the VMDK limit of 2 TiB")
	}
	err = errors.Join(w.writePadded(directory), w.writeMarker(markerFooter, 1), w.writePadded(head), w.writeMarker(markerEnd, 0))
	return w.at, err
}

func vmdkDescriptor(size int64, id uint32) string {
	const heads, sectors = 255, 63
	return fmt.Sprintf(`# Disk DescriptorFile
version=1
CID=%08x
parentCID=ffffffff
createType="streamOptimized"

# Extent description
RW %d SPARSE "disk.vmdk"

# The Disk Data Base
#DDB

ddb.adapterType = "lsilogic"
ddb.geometry.cylinders = "%d"
ddb.geometry.heads = "%d"
ddb.geometry.sectors = "%d"
ddb.virtualHWVersion = "10"
`, id&0x7fffffff|1, size/sectorSize, min(65535, size/sectorSize/heads/sectors), heads, sectors)
}

// writeGrains writes the grains of one grain table and returns the table, which holds the sector of
// each grain. It returns nil if there is no data.
func writeGrains(ctx context.Context, w *vmdkWriter, d SparseReader, from, end int64) (grainTable []uint32, err error) {
	const batch = 64 // grains held in memory at a time
	for at := from; at < end; {
		if err := ctx.Err(); err != nil {
			return nil, context.Cause(ctx)
		}
		start, stop, err := d.NextDataRange(at)
		if errors.Is(err, io.EOF) || err == nil && start >= end {
			return grainTable, nil
		}
		if err != nil {
			return nil, err
		}
		start = max(at, start/grainSize*grainSize)
		stop = min(end, (stop+grainSize-1)/grainSize*grainSize, start+batch*grainSize)
		compressed, err := compressGrains(d, start, stop)
		if err != nil {
			return nil, err
		}
		for i, p := range compressed {
			if p == nil { // all zeros
				continue
			}
			if grainTable == nil {
				grainTable = make([]uint32, grainsPerTable)
			}
			offset := start + int64(i)*grainSize
			grainTable[(offset-from)/grainSize] = uint32(w.at / sectorSize)
			front := binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint64(nil, uint64(offset/sectorSize)), uint32(len(p)))
			if _, err := w.Write(append(front, p...)); err != nil {
				return nil, err
			}
			if err := w.pad(sectorSize); err != nil {
				return nil, err
			}
		}
		at = stop
	}
	return grainTable, nil
}

// compressGrains reads and compresses the grains in [from, end) on all CPUs.
func compressGrains(d SparseReader, from, end int64) ([][]byte, error) {
	compressed := make([][]byte, (end-from+grainSize-1)/grainSize)
	errs := make([]error, len(compressed))
	next := make(chan int)
	var workers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			for i := range next {
				compressed[i], errs[i] = compressGrain(d, from+int64(i)*grainSize, end)
			}
		})
	}
	for i := range compressed {
		next <- i
	}
	close(next)
	workers.Wait()
	return compressed, errors.Join(errs...)
}

var zeroGrain = make([]byte, grainSize)

func compressGrain(d SparseReader, at, end int64) ([]byte, error) {
	plain := make([]byte, grainSize)
	if _, err := d.ReadAt(plain[:min(grainSize, end-at)], at); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	if bytes.Equal(plain, zeroGrain) {
		return nil, nil
	}
	var out bytes.Buffer
	z, err := zlib.NewWriterLevel(&out, zlib.BestSpeed)
	if err != nil {
		return nil, err
	}
	_, err = z.Write(plain)
	err = errors.Join(err, z.Close())
	return out.Bytes(), err
}
