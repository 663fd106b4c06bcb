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
type VmdkDisk interface {
	io.ReaderAt
	// Data returns the first range at or after from that may hold nonzero bytes, or io.EOF if there
	// is none.
	Data(from int64) (start, end int64, err error)
}

const (
	sector = 512
	grain  = 64 << 10 // bytes compressed as a unit
	table  = 512      // entries in a grain table
	// firstGrainOffset is where the grains start, after the header and the descriptor.
	begin      = 64 << 10
	descriptor = 20 // sectors
	atEnd      = 1<<64 - 1
)

// Marker types of a streamOptimized VMDK.
const (
	markEnd = iota
	markTable
	markDirectory
	markFooter
)

// vmdkHeader is the header of a sparse extent, stored little-endian without padding.
type header struct {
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

type writer struct {
	io.Writer
	at int64
}

func (w *writer) Write(p []byte) (int, error) {
	n, err := w.Writer.Write(p)
	w.at += int64(n)
	return n, err
}

// pad writes zeros up to the next multiple of to.
func (w *writer) pad(to int64) error {
	if rest := w.at % to; rest != 0 {
		_, err := w.Write(make([]byte, to-rest))
		return err
	}
	return nil
}

func (w *writer) put(values any) error {
	if err := binary.Write(w, binary.LittleEndian, values); err != nil {
		return err
	}
	return w.pad(sector)
}

func (w *writer) mark(kind uint32, sectors uint64) error {
	return w.put(struct {
		Sectors    uint64
		Size, Kind uint32
	}{sectors, 0, kind})
}

// WriteVMDK writes a disk of size bytes as a streamOptimized VMDK, and returns the length of the
// file. onProgress receives the disk offset reached.
func VmdkWrite(ctx context.Context, out io.Writer, d VmdkDisk, size int64, id uint32, tell func(done int64)) (written int64, err error) {
	if size <= 0 || size%sector != 0 {
		return 0, fmt.Errorf("a disk of %d bytes has no whole sectors", size)
	}
	w := &writer{Writer: out}
	head := header{
		Magic: 0x564d444b, Version: 3, Flags: 1 | 1<<16 | 1<<17, Capacity: uint64(size / sector), Grain: grain / sector, Descriptor: 1, DescriptorSize: descriptor,
		PerTable: table, Directory: atEnd, Data: begin / sector, Newlines: [4]byte{'\n', ' ', '\r', '\n'}, Compression: 1,
	}
	text := vmdkDescribe(size, id)
	if err := errors.Join(w.put(head), w.put([]byte(text)), w.pad(begin)); err != nil {
		return w.at, err
	}
	directory := make([]uint32, (size+table*grain-1)/(table*grain))
	for next := int64(0); next < size; {
		start, _, err := d.Data(next)
		if errors.Is(err, io.EOF) || err == nil && start >= size {
			break
		}
		if err != nil {
			return w.at, err
		}
		i := max(next, start) / (table * grain) // earlier tables are empty and are not written
		from := i * table * grain
		next = min(from+table*grain, size)
		places, err := writeGrains(ctx, w, d, from, next)
		if err != nil {
			return w.at, err
		}
		if places != nil {
			if err := w.mark(markTable, table*4/sector); err != nil {
				return w.at, err
			}
			directory[i] = uint32(w.at / sector)
			if err := w.put(places); err != nil {
				return w.at, err
			}
		}
		tell(next)
	}
	tell(size)
	if err := w.mark(markDirectory, uint64(len(directory)*4+sector-1)/sector); err != nil {
		return w.at, err
	}
	head.Directory = uint64(w.at / sector)
	if w.at/sector > 1<<32-1 {
		return w.at, errors.New("the disk has more data than a VMDK takes, which is 2 TiB")
	}
	return w.at, errors.Join(w.put(directory), w.mark(markFooter, 1), w.put(head), w.mark(markEnd, 0))
}

func vmdkDescribe(size int64, id uint32) string {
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
`, id&0x7fffffff|1, size/sector, min(65535, size/sector/heads/sectors), heads, sectors)
}

// writeGrains writes the grains of one grain table and returns the table, which holds the sector of
// each grain. It returns nil if there is no data.
func writeGrains(ctx context.Context, w *writer, d VmdkDisk, from, end int64) (places []uint32, err error) {
	const batch = 64 // grains held in memory at a time
	for at := from; at < end; {
		if err := ctx.Err(); err != nil {
			return nil, context.Cause(ctx)
		}
		start, stop, err := d.Data(at)
		if errors.Is(err, io.EOF) || err == nil && start >= end {
			return places, nil
		}
		if err != nil {
			return nil, err
		}
		start = max(at, start/grain*grain)
		stop = min(end, (stop+grain-1)/grain*grain, start+batch*grain)
		packed, err := pack(d, start, stop)
		if err != nil {
			return nil, err
		}
		for i, p := range packed {
			if p == nil { // all zeros
				continue
			}
			if places == nil {
				places = make([]uint32, table)
			}
			offset := start + int64(i)*grain
			places[(offset-from)/grain] = uint32(w.at / sector)
			front := binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint64(nil, uint64(offset/sector)), uint32(len(p)))
			if _, err := w.Write(append(front, p...)); err != nil {
				return nil, err
			}
			if err := w.pad(sector); err != nil {
				return nil, err
			}
		}
		at = stop
	}
	return places, nil
}

// compressGrains reads and compresses the grains in [from, end) on all CPUs.
func pack(d VmdkDisk, from, end int64) ([][]byte, error) {
	packed := make([][]byte, (end-from+grain-1)/grain)
	failed := make([]error, len(packed))
	next := make(chan int)
	var workers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			for i := range next {
				packed[i], failed[i] = packOne(d, from+int64(i)*grain, end)
			}
		})
	}
	for i := range packed {
		next <- i
	}
	close(next)
	workers.Wait()
	return packed, errors.Join(failed...)
}

var zeroes = make([]byte, grain)

func packOne(d VmdkDisk, at, end int64) ([]byte, error) {
	plain := make([]byte, grain)
	if _, err := d.ReadAt(plain[:min(grain, end-at)], at); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	if bytes.Equal(plain, zeroes) {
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
