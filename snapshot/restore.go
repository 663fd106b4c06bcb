package snapshot

import (
	"context"
	"fmt"
	"io"

	"vmctl/snapshot/repository"
	"vmctl/store/sparse"
)

// LimitRestoreTargetSize wraps a restore destination so that it rejects writes beyond size bytes. A
// snapshot may come from an untrusted source and understate its size, and a few deduplicated blocks
// can expand to fill any disk.
func LimitRestoreTargetSize(to RestoreTarget, size int64) RestoreTarget {
	return limitedTarget{to, size}
}

type limitedTarget struct {
	RestoreTarget
	size int64
}

func (b limitedTarget) WriteAt(p []byte, off int64) (int, error) {
	if off+int64(len(p)) > b.size {
		return 0, fmt.Errorf("the data exceeds its declared size of %d bytes: the snapshot is damaged, or was not created by vmctl", b.size)
	}
	return b.RestoreTarget.WriteAt(p, off)
}

// OpenDisk opens a disk of a snapshot for reading.
func (s *Store) OpenDisk(ctx context.Context, snapshotKey, diskName string) (*repository.SnapshotStreamReader, error) {
	return s.repository.OpenStream(ctx, snapshotKey, diskPart+diskName)
}

// RestoreTarget is a new, all-zero file that restored content is written to.
type RestoreTarget interface{ io.WriterAt }

// zeroedTarget adapts a RestoreTarget to repository.SparseRestoreTarget. PunchHole does nothing,
// because the file starts out as zeroes.
type zeroedTarget struct {
	io.WriterAt
	wrote func(int)
}

func (w zeroedTarget) PunchHole(int64, int64) error { return nil }

func (w zeroedTarget) WriteAt(p []byte, off int64) (int, error) {
	n, err := w.WriterAt.WriteAt(p, off)
	w.wrote(n)
	return n, err
}

func (s *Store) write(ctx context.Context, snapshotKey, part string, to RestoreTarget, wrote func(int)) error {
	stream, err := s.repository.OpenStream(ctx, snapshotKey, part)
	if err != nil {
		return err
	}
	return stream.WriteTo(zeroedTarget{to, wrote}, nil)
}

// RestoreDisk writes a disk to a new, all-zero file of the disk's size. The callback is called with
// the length of each write, from several goroutines.
func (s *Store) RestoreDisk(ctx context.Context, snapshotKey, diskName string, to RestoreTarget, onWrite func(int)) error {
	return s.write(ctx, snapshotKey, diskPart+diskName, to, onWrite)
}

// RestoreKernelOrInitrd writes a kernel or initrd to a new file.
func (s *Store) RestoreKernelOrInitrd(ctx context.Context, snapshotKey, name string, to RestoreTarget) error {
	return s.write(ctx, snapshotKey, name, to, func(int) {})
}

// GuestRAMFile is the file that backs a guest's RAM. It may already hold much of the content to be
// restored.
type GuestRAMFile interface {
	io.ReaderAt
	io.WriterAt
	HasData(from, end int64) (bool, error) // see repository.DeltaRestoreTarget
	// Zero makes a range read as zeroes.
	Zero(off, length int64) error
}

// memoryTarget adapts a GuestRAMFile to repository.DeltaRestoreTarget.
type memoryTarget struct{ GuestRAMFile }

func (r memoryTarget) PunchHole(off, length int64) error { return r.Zero(off, length) }

// IncrementalMemoryRestoreBase describes what a GuestRAMFile contains before a restore: the file
// equals the memory of the snapshot with this ID, except in the Changed extents.
type IncrementalMemoryRestoreBase struct {
	ID      string
	Changed sparse.Ranges
}

// RestoreMemory restores a snapshot's memory into a file of size bytes and returns the device
// state. If known is not nil, it describes the file's current content, so that only the ranges that
// differ are written.
func (s *Store) RestoreMemory(
	ctx context.Context, snapshotKey string, to GuestRAMFile, size int64, known *IncrementalMemoryRestoreBase,
) (deviceState []byte, err error) {
	if deviceState, err = s.repository.ReadBlob(ctx, snapshotKey, devicePart); err != nil {
		return nil, err
	}
	stream, err := s.repository.OpenStream(ctx, snapshotKey, memoryPart)
	if err != nil {
		return nil, err
	}
	if stream.Size() != size {
		return nil, fmt.Errorf("the snapshot has %d bytes of memory, but its guest has %d: the snapshot is damaged, or was not created by vmctl",
			stream.Size(), size)
	}
	return deviceState, stream.WriteDifferencesTo(memoryTarget{to}, s.memoryDiff(ctx, snapshotKey, stream, known))
}

// memoryDiff returns the extents in which the memory file may differ from the snapshot's memory, or
// nil if they are unknown.
func (s *Store) memoryDiff(
	ctx context.Context, snapshotKey string, stream *repository.SnapshotStreamReader, known *IncrementalMemoryRestoreBase,
) sparse.Ranges {
	if known == nil {
		return nil
	}
	snap, err := s.Get(ctx, snapshotKey)
	if err != nil {
		return nil
	}
	base := s.find(ctx, snap.VM, known.ID)
	if base == nil {
		return nil
	}
	other, err := s.repository.OpenStream(ctx, base.ID, memoryPart)
	if err != nil || other.Size() != stream.Size() {
		return nil
	}
	changed, err := stream.DiffExtents(other)
	if err != nil {
		return nil
	}
	return changed.Union(known.Changed)
}
