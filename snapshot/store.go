package snapshot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/snapshot/repository"
	"vmctl/store/sparse"
	"vmctl/vm/memory"
)

// A snapshot is stored as named parts: its memory, its device state, and one part per disk, whose
// name is diskPart followed by the disk's name. The snapshot's metadata is stored in the map
// repository.SnapshotDescription.More, under the keys below.
const (
	diskPart   = "disk."
	memoryPart = "memory"
	devicePart = "devices"
	recordKey  = "record" // key of the Record

	provenanceKey = "provenance" // key of a backup's provenance
)

// Part names of the boot files.
const (
	KernelPartName = "kernel"
	InitrdPartName = "initrd"
)

// Store stores snapshots of guests in a repository.
type Store struct {
	repository *repository.Repository
	finishAt   atomic.Pointer[time.Time] // when to finish the last prune; nil if it is complete
	records    recordCache
}

// NewStore returns a Store that uses r.
func NewStore(r *repository.Repository) *Store { return &Store{repository: r} }

// PutRequest holds the metadata of a new snapshot and the sources of its content.
type PutRequest struct {
	Record
	// OpenDiskView opens the point-in-time view of the disk with that index in Record.Disks. It may be
	// called again after a failure.
	OpenDiskView func(ctx context.Context, disk int) (PointInTimeDiskReader, error)
	// StaticDisk, if set, is used instead of Open. It returns a reader for a disk whose content
	// does not change while the snapshot is stored.
	StaticDisk func(disk int) SparseReader
	// CandidateBaseIDs lists the IDs of earlier snapshots that the new snapshot can be incremental to, in
	// order of preference. Changed returns the ranges of one disk that have changed since one of
	// these snapshots.
	CandidateBaseIDs []string
	DiskChangesSince func(ctx context.Context, disk int, earlier string) (sparse.Ranges, error)
	// CheckConsistent is called after all content has been read. It fails unless the content
	// belongs to a single point in time.
	CheckConsistent func() error
	Memory          *memory.CapturedRAM // nil for a snapshot without memory
	// MemoryBaseSnapshotID is set if Memory holds only the pages that may have changed since an earlier
	// snapshot. It is the ID of that snapshot.
	MemoryBaseSnapshotID string
	DeviceState          []byte
	BootFiles            map[string]string // file paths by part name
	// IsResumable keeps what a failed Put has written, so that the next one can reuse it.
	IsResumable bool
}

// progressInterval is the time between two progress reports.
const progressInterval = 200 * time.Millisecond

// Put stores a snapshot and calls progress with the number of bytes read so far. If Put fails, no
// snapshot is stored.
func (s *Store) Put(ctx context.Context, request PutRequest, progress func(read int64)) (created Snapshot, err error) {
	base, id := s.findBase(ctx, request)
	request.Bytes = inheritedSize(request.Record, base)
	w, err := s.repository.BeginSnapshot(ctx, base)
	if err != nil {
		return created, err
	}
	defer func() { err = errors.Join(err, abort(w, request.IsResumable, err)) }()
	defer startProgress(func() { progress(w.BytesRead()) })()
	if err := s.setMemoryBase(ctx, w, request); err != nil {
		return created, err
	}
	request.Bytes, err = s.putContent(ctx, w, request, id)
	if err = errors.Join(err, request.CheckConsistent()); err != nil {
		return created, err
	}
	record, err := encodeRecord(request.Record)
	if err != nil {
		return created, err
	}
	description := repository.SnapshotDescription{
		Guest: request.VM, Name: request.Name, Text: request.Description, Time: request.Time, More: map[string]string{recordKey: string(record)},
	}
	if len(request.Before) > 0 {
		description.Parent = request.Before[0]
	}
	stored, err := w.Commit(ctx, description)
	if err != nil {
		return created, err
	}
	return FromRepositorySnapshot(stored)
}

// abort ends a writer that has not committed. In a full repository it keeps nothing, because other writers may need the space.
func abort(w *repository.SnapshotWriter, isResumable bool, cause error) error {
	if isResumable && !errors.Is(cause, repository.ErrFull) {
		return w.AbortKeepingPacks()
	}
	return w.Abort()
}

// inheritedSize returns the data size of a recovery point's base, or 0 if it must be measured. That reads the allocation map of whole
// disks, so points do it once an hour.
func inheritedSize(r Record, base *repository.Snapshot) int64 {
	if !r.RecoveryPoint || base == nil {
		return 0
	}
	earlier, err := FromRepositorySnapshot(*base)
	if err != nil || !earlier.RecoveryPoint || !earlier.Time.Truncate(time.Hour).Equal(r.Time.Truncate(time.Hour)) {
		return 0
	}
	return earlier.Bytes
}

// startProgress calls report every progressInterval until stop is called.
func startProgress(report func()) (stop func()) {
	end, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		ticker := time.NewTicker(progressInterval)
		defer ticker.Stop()
		for {
			select {
			case <-ticker.C:
				report()
			case <-end:
				return
			}
		}
	}()
	return func() { close(end); <-done }
}

// findBase selects the earlier snapshot that a new snapshot is incremental to: the first of t.Bases
// that still exists. It returns that snapshot and its ID, or nil if there is none, in which case
// the disks must be read in full.
func (s *Store) findBase(ctx context.Context, t PutRequest) (*repository.Snapshot, string) {
	for _, id := range t.CandidateBaseIDs {
		if stored := s.find(ctx, t.VM, id); stored != nil {
			return stored, id
		}
	}
	return nil, ""
}

// find returns the guest's snapshot with that ID, or nil if it is absent or unreadable.
func (s *Store) find(ctx context.Context, vm, id string) *repository.Snapshot {
	all, _ := s.repository.Snapshots(ctx) // an unreadable snapshot counts as absent
	for i, record := range s.records.decode(all) {
		if record.err == nil && record.snapshot.ID == id && record.snapshot.VM == vm {
			return &all[i]
		}
	}
	return nil
}

// putContent writes all parts of a snapshot and returns the data size of its memory and disks.
func (s *Store) putContent(ctx context.Context, w *repository.SnapshotWriter, t PutRequest, baseID string) (bytes int64, err error) {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	bootFilesDone := make(chan error, 1)
	go func() { // store the boot files while the disk reads below wait for QEMU
		err := putFiles(ctx, w, t.BootFiles)
		if err != nil {
			fail(err)
		}
		bootFilesDone <- err
	}()
	defer func() { err = cmp.Or(<-bootFilesDone, err) }()
	if t.Memory != nil {
		if err := w.AddBlob(devicePart, t.DeviceState); err != nil {
			return bytes, err
		}
		if err := w.AddRandomAccessStream(ctx, memoryPart, t.Memory.Size(), sparseSource{t.Memory}, copiedExtents(t.Memory)); err != nil {
			return bytes, err
		}
		if _, bytes, err = scan(sparseSource{t.Memory}); err != nil {
			return bytes, err
		}
	}
	var estimate int64
	for i, d := range t.Disks {
		view := &viewSource{ctx: ctx, open: func(ctx context.Context) (PointInTimeDiskReader, error) { return t.OpenDiskView(ctx, i) }}
		disk := repository.SparseSource(view)
		if t.StaticDisk != nil {
			disk = sparseSource{t.StaticDisk(i)}
		}
		var changed sparse.Ranges
		if baseID != "" {
			if known, err := t.DiskChangesSince(ctx, i, baseID); err == nil {
				changed = known
			}
		}
		var dataSize int64
		var err error
		if changed != nil && t.Bytes > 0 {
			estimate = t.Bytes
		} else {
			disk, dataSize, err = scan(disk)
		}
		if err == nil {
			err = w.AddStream(ctx, diskPart+d.Name, d.Size, disk, changed)
		}
		if err = errors.Join(err, view.close()); err != nil {
			return bytes, err
		}
		bytes += dataSize
	}
	return max(bytes, estimate), nil
}

func putFiles(ctx context.Context, w *repository.SnapshotWriter, paths map[string]string) error {
	for name, path := range paths {
		if err := putFile(ctx, w, name, path); err != nil {
			return err
		}
	}
	return nil
}

func putFile(ctx context.Context, w *repository.SnapshotWriter, name, path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return err
	}
	return w.AddStream(ctx, name, info.Size(), repository.FileSource(file), nil)
}

// SparseReader reads content that does not change, such as a copy of memory, and can skip its
// holes. NextDataRange returns the first range of bytes at or after from that may be non-zero, or
// io.EOF if there is none.
type SparseReader interface {
	io.ReaderAt
	NextDataRange(from int64) (start, end int64, err error)
}

// sparseSource adapts a SparseReader to repository.SparseSource.
type sparseSource struct{ SparseReader }

func (p sparseSource) NextDataRange(from int64) (sparse.Range, error) {
	start, end, err := p.SparseReader.NextDataRange(from)
	return sparse.Range{Start: start, End: end}, err
}

// FromRepositorySnapshot decodes and validates the Record that is stored in a repository snapshot.
func FromRepositorySnapshot(stored repository.Snapshot) (s Snapshot, err error) {
	if err := decodeRecord([]byte(stored.More[recordKey]), &s.Record); err != nil {
		return s, fmt.Errorf("snapshot %s has no valid guest record: %w", stored.ID, err)
	}
	s.Key, s.AddedBytes, s.Provenance = stored.ID, stored.Added, stored.More[provenanceKey]
	if err := s.check(); err != nil {
		return s, fmt.Errorf("snapshot %s: %w", stored.ID, err)
	}
	return s, nil
}

// List returns all snapshots, oldest first. If some records are unreadable, it returns the other
// snapshots together with an error; see UnreadableSnapshotKeys.
func (s *Store) List(ctx context.Context) (list []Snapshot, err error) {
	all, err := s.repository.Snapshots(ctx)
	list = slices.Grow(list, len(all))
	for i, record := range s.records.decode(all) {
		if record.err != nil {
			err = errors.Join(err, repository.UnreadableSnapshotError{ID: all[i].ID, Err: record.err})
			continue
		}
		list = record.appendTo(list)
	}
	return list, err
}

// UnreadableSnapshotKeys extracts the keys of the unreadable snapshots from an error of Store.List.
// If it finds any, the list that Store.List returned with the error is valid and holds all the
// readable snapshots.
func UnreadableSnapshotKeys(listErr error) (keys []string) {
	switch listErr := listErr.(type) {
	case repository.UnreadableSnapshotError:
		return []string{listErr.ID}
	case interface{ Unwrap() error }:
		return UnreadableSnapshotKeys(listErr.Unwrap())
	case interface{ Unwrap() []error }:
		for _, one := range listErr.Unwrap() {
			keys = append(keys, UnreadableSnapshotKeys(one)...)
		}
	}
	return keys
}

// Copy copies a snapshot to another store. It writes only the blocks that the destination lacks, so
// repeating an interrupted copy resumes it. progress is called with the number of bytes read so
// far.
func (s *Store) Copy(ctx context.Context, snap Snapshot, to *Store, progress func(read int64)) (created Snapshot, err error) {
	return s.CopyAsBackup(ctx, snap, to, "", progress)
}

// CopyAsBackup is like Copy, but also stores provenance, a description of where the backup came
// from. The text replaces any provenance that the snapshot already has.
func (s *Store) CopyAsBackup(ctx context.Context, snap Snapshot, to *Store, provenance string, progress func(read int64)) (created Snapshot, err error) {
	created, _, err = s.copy(ctx, snap, to, provenance, progress)
	return created, err
}

// Download is like Copy, and also returns what the copy has not read, for VerifyReused.
func (s *Store) Download(ctx context.Context, snap Snapshot, to *Store, progress func(read int64)) (Snapshot, repository.ReusedRanges, error) {
	return s.copy(ctx, snap, to, "", progress)
}

func (s *Store) copy(
	ctx context.Context, snap Snapshot, to *Store, provenance string, progress func(read int64),
) (created Snapshot, _ repository.ReusedRanges, err error) {
	stored, err := s.repository.Get(ctx, snap.Key)
	if err != nil {
		return created, nil, err
	}
	if delete(stored.More, provenanceKey); provenance != "" && stored.More != nil {
		stored.More[provenanceKey] = provenance
	}
	w, err := to.repository.BeginSnapshot(ctx, nil)
	if err != nil {
		return created, nil, err
	}
	defer func() { err = errors.Join(err, abort(w, true, err)) }()
	stopProgress := sync.OnceFunc(startProgress(func() { progress(w.BytesRead()) }))
	defer stopProgress()
	for _, part := range stored.Parts {
		stream, err := s.repository.OpenStream(ctx, snap.Key, part.Name)
		if err != nil {
			return created, nil, err
		}
		if !part.Blob {
			err = w.AddStream(ctx, part.Name, part.Size, stream, nil)
		} else if blob, failed := s.repository.ReadBlob(ctx, snap.Key, part.Name); failed != nil {
			err = failed
		} else {
			err = w.AddBlob(part.Name, blob)
		}
		if err != nil {
			return created, nil, err
		}
	}
	stopProgress()
	// Report the final byte count now, because the commit may be slow and reports no progress.
	progress(w.BytesRead())
	if stored, err = w.Commit(ctx, stored.SnapshotDescription); err != nil {
		return created, nil, err
	}
	created, err = FromRepositorySnapshot(stored)
	return created, w.ReusedRanges(), err
}

// Get returns the snapshot with that key.
func (s *Store) Get(ctx context.Context, snapshotKey string) (Snapshot, error) {
	stored, err := s.repository.Get(ctx, snapshotKey)
	if err != nil {
		return Snapshot{}, err
	}
	return FromRepositorySnapshot(stored)
}

// Remove removes a snapshot without affecting any other. The next Prune frees its space.
func (s *Store) Remove(ctx context.Context, snapshotKey string) error {
	return s.repository.Remove(ctx, snapshotKey)
}

// Prune frees the space that no snapshot needs and returns the number of bytes freed.
func (s *Store) Prune(ctx context.Context) (freedBytes int64, err error) {
	return s.prune(ctx, s.repository.Prune)
}

// FinishPrune frees what the last prune had to leave to concurrent writers. It does nothing until that is due.
func (s *Store) FinishPrune(ctx context.Context) (err error) {
	if at := s.finishAt.Load(); at != nil && time.Now().After(*at) {
		_, err = s.prune(ctx, s.repository.FinishPrune)
	}
	return err
}

func (s *Store) prune(ctx context.Context, prune func(context.Context) (repository.PruneResult, error)) (freedBytes int64, _ error) {
	const pause = 5 // in durations of a prune, so that a long writer does not keep a processor busy
	began := time.Now()
	done, err := prune(ctx)
	if s.finishAt.Store(nil); done.Waiting > 0 {
		s.finishAt.Store(new(time.Now().Add(pause * time.Since(began))))
	}
	return done.Freed, err
}

// Verify reads and checks all data of a snapshot and returns the number of bytes read.
func (s *Store) Verify(ctx context.Context, snapshotKey string) (bytesRead int64, err error) {
	return s.VerifyWithProgress(ctx, snapshotKey, func(int64) {})
}

// VerifyWithProgress is like Verify, and calls progress with the number of bytes read so far.
func (s *Store) VerifyWithProgress(ctx context.Context, snapshotKey string, progress func(read int64)) (read int64, err error) {
	return s.VerifyReused(ctx, snapshotKey, nil, progress)
}

// VerifyReused is like VerifyWithProgress, but leaves out the data that Download has verified on its way.
func (s *Store) VerifyReused(ctx context.Context, snapshotKey string, reused repository.ReusedRanges, progress func(read int64)) (read int64, err error) {
	s.repository.DropCache()
	ctx = repository.WithoutSpares(ctx)
	stored, err := s.repository.Get(ctx, snapshotKey)
	if err != nil {
		return 0, err
	}
	if _, err := FromRepositorySnapshot(stored); err != nil {
		return 0, err
	}
	var total atomic.Int64
	defer startProgress(func() { progress(total.Load()) })()
	for _, part := range stored.Parts {
		if bad := s.verifyPart(ctx, snapshotKey, part.Name, reused, func(n int) { total.Add(int64(n)) }); bad != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", part.Name, bad))
		}
	}
	return total.Load(), err
}

func (s *Store) verifyPart(ctx context.Context, snapshotKey, part string, reused repository.ReusedRanges, onRead func(int)) error {
	ranges, wasDownloaded := reused[part]
	if !wasDownloaded {
		return s.write(ctx, snapshotKey, part, discardWriter{}, onRead)
	}

	stream, err := s.repository.OpenStream(ctx, snapshotKey, part)
	if err != nil {
		return err
	}
	err = stream.VerifyTree() // a node may be reused although the blocks below it are not
	if err != nil || len(ranges) == 0 {
		return err
	}
	return stream.WriteTo(zeroedTarget{discardWriter{}, onRead}, ranges)
}

// Repair reads all snapshots and replaces damaged blocks with good copies from another store, if
// that store has them.
func (s *Store) Repair(ctx context.Context, from *Store) error {
	_, err := s.repository.Check(ctx, true, from.repository)
	return err
}

// discardWriter discards all writes.
type discardWriter struct{}

func (discardWriter) WriteAt(p []byte, _ int64) (int, error) { return len(p), nil }
