package snapshot

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/snapshot/memory"
	"vmctl/snapshot/repository"
)

// Names of a snapshot's parts and of the keys in repository.Description.More. A disk's part is
// named diskPart followed by the disk's name.
const (
	diskPart   = "disk."
	memoryPart = "memory"
	devicePart = "devices"
	recordWord = "record" // key of the Record

	provenanceWord = "provenance" // key of a backup's provenance
)

// Part names of the boot files.
const (
	Kernel = "kernel"
	Initrd = "initrd"
)

// Store stores snapshots of guests in a repository.
type Shelf struct{ repository *repository.Repository }

// NewStore returns a Store that uses r.
func NewShelf(r *repository.Repository) *Shelf { return &Shelf{r} }

// PutRequest holds the metadata of a new snapshot and the sources of its content.
type Taking struct {
	Record
	// Open opens the point-in-time view of the disk with that index in Record.Disks. It may be
	// called again after a failure.
	Open func(ctx context.Context, disk int) (Shown, error)
	// StaticDisk, if set, provides the disks instead of Open.
	Plain func(disk int) Plain
	// Bases lists the IDs of the snapshots since which disk changes were tracked, best first.
	// Changed returns the changes of one disk since one of these snapshots.
	Earlier []string
	Changed func(ctx context.Context, disk int, earlier string) (repository.Extents, error)
	// CheckConsistent is called after all content has been read. It fails unless the content
	// belongs to a single point in time.
	Same   func() error
	Memory *memory.Content // nil for a snapshot without memory
	// MemoryBase is the ID of an earlier snapshot if Memory holds only the pages that may have
	// changed since that snapshot.
	Since   string
	Devices []byte
	Boot    map[string]string // file paths by part name
}

// progressInterval is the time between two progress reports.
const tellEvery = 200 * time.Millisecond

// Put stores a snapshot and calls progress with the number of bytes read so far. If Put fails, no
// snapshot is stored.
func (s *Shelf) Put(ctx context.Context, t Taking, tell func(read int64)) (made Snapshot, err error) {
	earlier, id := s.earlier(ctx, t)
	w, err := s.repository.Begin(ctx, earlier)
	if err != nil {
		return made, err
	}
	defer func() { err = errors.Join(err, w.Abort()) }()
	defer telling(func() { tell(w.Read()) })()
	if err := s.takeRest(ctx, w, t); err != nil {
		return made, err
	}
	t.Bytes, err = s.putContent(ctx, w, t, id)
	if err = errors.Join(err, t.Same()); err != nil {
		return made, err
	}
	record, err := json.Marshal(t.Record)
	if err != nil {
		return made, err
	}
	about := repository.Description{
		Guest: t.VM, Name: t.Name, Text: t.Description, Time: t.Time, More: map[string]string{recordWord: string(record)},
	}
	if len(t.Before) > 0 {
		about.Parent = t.Before[0]
	}
	kept, err := w.Commit(ctx, about)
	if err != nil {
		return made, err
	}
	return Parse(kept)
}

// startProgress calls report every progressInterval until stop is called.
func telling(tell func()) (stop func()) {
	end, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		ticker := time.NewTicker(tellEvery)
		defer ticker.Stop()
		for {
			select {
			case <-ticker.C:
				tell()
			case <-end:
				return
			}
		}
	}()
	return func() { close(end); <-done }
}

// findBase returns the first of t.Bases that still exists, and its ID. If there is none, it returns
// nil and the disks are read in full.
func (s *Shelf) earlier(ctx context.Context, t Taking) (*repository.Snapshot, string) {
	for _, id := range t.Earlier {
		if kept := s.find(ctx, t.VM, id); kept != nil {
			return kept, id
		}
	}
	return nil, ""
}

// find returns the guest's snapshot with that ID, or nil if it is absent or unreadable.
func (s *Shelf) find(ctx context.Context, vm, id string) *repository.Snapshot {
	all, _ := s.repository.Snapshots(ctx) // an unreadable snapshot is no use as a base
	for i, kept := range all {
		if one, err := Parse(kept); err == nil && one.ID == id && one.VM == vm {
			return &all[i]
		}
	}
	return nil
}

// putContent writes all parts of a snapshot and returns the data size of its memory and disks.
func (s *Shelf) putContent(ctx context.Context, w *repository.Writer, t Taking, earlier string) (bytes int64, err error) {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	booted := make(chan error, 1)
	go func() { // overlaps with the waits for QEMU below
		err := putFiles(ctx, w, t.Boot)
		if err != nil {
			fail(err)
		}
		booted <- err
	}()
	defer func() { err = cmp.Or(<-booted, err) }()
	if t.Memory != nil {
		if err := w.Blob(devicePart, t.Devices); err != nil {
			return bytes, err
		}
		if err := w.Scattered(ctx, memoryPart, t.Memory.Size(), plainSource{t.Memory}, copied(t.Memory)); err != nil {
			return bytes, err
		}
		if _, bytes, err = scan(plainSource{t.Memory}); err != nil {
			return bytes, err
		}
	}
	for i, d := range t.Disks {
		shown := &shownDisk{ctx: ctx, open: func(ctx context.Context) (Shown, error) { return t.Open(ctx, i) }}
		disk := repository.Source(shown)
		if t.Plain != nil {
			disk = plainSource{t.Plain(i)}
		}
		var changed repository.Extents
		if earlier != "" {
			if known, err := t.Changed(ctx, i, earlier); err == nil {
				changed = known
			}
		}
		scanned, has, err := scan(disk)
		if err == nil {
			err = w.Stream(ctx, diskPart+d.Name, d.Size, scanned, changed)
		}
		if err = errors.Join(err, shown.close()); err != nil {
			return bytes, err
		}
		bytes += has
	}
	return bytes, nil
}

func putFiles(ctx context.Context, w *repository.Writer, paths map[string]string) error {
	for name, path := range paths {
		if err := putFile(ctx, w, name, path); err != nil {
			return err
		}
	}
	return nil
}

func putFile(ctx context.Context, w *repository.Writer, name, path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return err
	}
	return w.Stream(ctx, name, info.Size(), repository.FileSource(file), nil)
}

// SparseReader is unchanging content, such as a copy of memory. Data returns the first run of bytes
// at or after from that may be non-zero, or io.EOF if there is none.
type Plain interface {
	io.ReaderAt
	Data(from int64) (start, end int64, err error)
}

// sparseSource adapts a SparseReader to repository.Source.
type plainSource struct{ Plain }

func (p plainSource) Data(from int64) (repository.Extent, error) {
	start, end, err := p.Plain.Data(from)
	return repository.Extent{Start: start, End: end}, err
}

// Parse decodes and validates the Record that is stored in a repository snapshot.
func Parse(kept repository.Snapshot) (s Snapshot, err error) {
	if err := json.Unmarshal([]byte(kept.More[recordWord]), &s.Record); err != nil {
		return s, fmt.Errorf("snapshot %s does not say what guest it is of: %w", kept.ID, err)
	}
	s.Key, s.Stored, s.Provenance = kept.ID, kept.Added, kept.More[provenanceWord]
	if err := s.check(); err != nil {
		return s, fmt.Errorf("snapshot %s: %w", kept.ID, err)
	}
	return s, nil
}

// List returns all snapshots, oldest first. If some records are unreadable, it returns the other
// snapshots together with an error; see UnreadableKeys.
func (s *Shelf) List(ctx context.Context) (list []Snapshot, err error) {
	all, err := s.repository.Snapshots(ctx)
	for _, kept := range all {
		one, bad := Parse(kept)
		if bad != nil {
			err = errors.Join(err, repository.RecordError{ID: kept.ID, Err: bad})
			continue
		}
		list = append(list, one)
	}
	return list, err
}

// UnreadableKeys returns the keys of the unreadable records that err reports. If an error from List
// has any such keys, the list contains all other snapshots.
func Unreadable(err error) (keys []string) {
	switch err := err.(type) {
	case repository.RecordError:
		return []string{err.ID}
	case interface{ Unwrap() error }:
		return Unreadable(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, one := range err.Unwrap() {
			keys = append(keys, Unreadable(one)...)
		}
	}
	return keys
}

// Target is a new, all-zero file that restored content is written to.
type Target interface{ io.WriterAt }

// zeroedTarget adapts a Target to repository.Target. Punch does nothing, because the file starts
// out as zeroes.
type whole struct {
	io.WriterAt
	wrote func(int)
}

func (w whole) Punch(int64, int64) error { return nil }

func (w whole) WriteAt(p []byte, off int64) (int, error) {
	n, err := w.WriterAt.WriteAt(p, off)
	w.wrote(n)
	return n, err
}

func (s *Shelf) write(ctx context.Context, key, part string, to Target, wrote func(int)) error {
	stream, err := s.repository.OpenStream(ctx, key, part)
	if err != nil {
		return err
	}
	return stream.WriteTo(whole{to, wrote}, nil)
}

// RestoreDisk writes a disk to a new, all-zero file of the disk's size. wrote is called with the
// length of each write, from several goroutines.
func (s *Shelf) Disk(ctx context.Context, key, disk string, to Target, wrote func(int)) error {
	return s.write(ctx, key, diskPart+disk, to, wrote)
}

// RestoreBootFile writes a kernel or initrd to a new file.
func (s *Shelf) BootFile(ctx context.Context, key, name string, to Target) error {
	return s.write(ctx, key, name, to, func(int) {})
}

// MemoryFile is the file that backs a guest's RAM. It may already hold much of the content to be
// restored.
type Memory interface {
	io.ReaderAt
	io.WriterAt
	Has(from, end int64) (bool, error) // see repository.SyncTarget
	// Zero makes a range read as zeroes.
	Zero(off, length int64) error
}

// memoryTarget adapts a MemoryFile to repository.SyncTarget.
type renewed struct{ Memory }

func (r renewed) Punch(off, length int64) error { return r.Zero(off, length) }

// KnownMemory describes the current content of a MemoryFile: the memory of the guest's snapshot ID,
// except for the Changed extents.
type Known struct {
	ID      string
	Changed repository.Extents
}

// RestoreMemory restores a snapshot's memory into a file of size bytes and returns the device
// state. known may be nil.
func (s *Shelf) Memory(ctx context.Context, key string, to Memory, size int64, known *Known) (devices []byte, err error) {
	if devices, err = s.repository.Blob(ctx, key, devicePart); err != nil {
		return nil, err
	}
	stream, err := s.repository.OpenStream(ctx, key, memoryPart)
	if err != nil {
		return nil, err
	}
	if stream.Size() != size {
		return nil, fmt.Errorf("it has a memory of %d bytes, and its guest one of %d: the snapshot is damaged, or not made by vmctl", stream.Size(), size)
	}
	return devices, stream.Renew(renewed{to}, s.differing(ctx, key, stream, known))
}

// memoryDiff returns the extents in which the memory file may differ from the snapshot's memory, or
// nil if they are unknown.
func (s *Shelf) differing(ctx context.Context, key string, stream *repository.Stream, known *Known) repository.Extents {
	if known == nil {
		return nil
	}
	one, err := s.Get(ctx, key)
	if err != nil {
		return nil
	}
	has := s.find(ctx, one.VM, known.ID)
	if has == nil {
		return nil
	}
	other, err := s.repository.OpenStream(ctx, has.ID, memoryPart)
	if err != nil || other.Size() != stream.Size() {
		return nil
	}
	changed, err := stream.Changed(other)
	if err != nil {
		return nil
	}
	return changed.Join(known.Changed)
}

// Copy copies a snapshot to another store. It writes only the blocks that the destination lacks, so
// an interrupted copy resumes. progress is called with the number of bytes read so far.
func (s *Shelf) Copy(ctx context.Context, one Snapshot, to *Shelf, tell func(read int64)) (made Snapshot, err error) {
	return s.CopyAsBackup(ctx, one, to, "", tell)
}

// CopyAsBackup is like Copy, but stores provenance with the copy, replacing any that the snapshot
// has.
func (s *Shelf) CopyAsBackup(ctx context.Context, one Snapshot, to *Shelf, provenance string, tell func(read int64)) (made Snapshot, err error) {
	kept, err := s.repository.Get(ctx, one.Key)
	if err != nil {
		return made, err
	}
	if delete(kept.More, provenanceWord); provenance != "" && kept.More != nil {
		kept.More[provenanceWord] = provenance
	}
	w, err := to.repository.Begin(ctx, nil)
	if err != nil {
		return made, err
	}
	defer func() {
		end := w.Leave
		if errors.Is(err, repository.ErrFull) { // other writers may need the space
			end = w.Abort
		}
		err = errors.Join(err, end())
	}()
	stopProgress := sync.OnceFunc(telling(func() { tell(w.Read()) }))
	defer stopProgress()
	for _, part := range kept.Parts {
		stream, err := s.repository.OpenStream(ctx, one.Key, part.Name)
		if err != nil {
			return made, err
		}
		if !part.Blob {
			err = w.Stream(ctx, part.Name, part.Size, stream, nil)
		} else if blob, failed := s.repository.Blob(ctx, one.Key, part.Name); failed != nil {
			err = failed
		} else {
			err = w.Blob(part.Name, blob)
		}
		if err != nil {
			return made, err
		}
	}
	stopProgress()
	tell(w.Read()) // the commit may be slow and reports no progress
	if kept, err = w.Commit(ctx, kept.Description); err != nil {
		return made, err
	}
	return Parse(kept)
}

// Get returns the snapshot with that key.
func (s *Shelf) Get(ctx context.Context, key string) (Snapshot, error) {
	kept, err := s.repository.Get(ctx, key)
	if err != nil {
		return Snapshot{}, err
	}
	return Parse(kept)
}

// Remove removes a snapshot without affecting any other. The next Prune frees its space.
func (s *Shelf) Remove(ctx context.Context, key string) error { return s.repository.Remove(ctx, key) }

// Prune frees the space that no snapshot needs and returns the number of bytes freed.
func (s *Shelf) Prune(ctx context.Context) (freed int64, err error) {
	done, err := s.repository.Prune(ctx)
	return done.Freed, err
}

// Verify reads and checks all data of a snapshot and returns the number of bytes read.
func (s *Shelf) Verify(ctx context.Context, key string) (read int64, err error) {
	return s.ReadAll(ctx, key, func(int64) {})
}

// VerifyWithProgress is like Verify, and calls progress with the number of bytes read so far.
func (s *Shelf) ReadAll(ctx context.Context, key string, tell func(read int64)) (read int64, err error) {
	s.repository.Reread()
	kept, err := s.repository.Get(ctx, key)
	if err != nil {
		return 0, err
	}
	if _, err := Parse(kept); err != nil {
		return 0, err
	}
	var total atomic.Int64
	defer telling(func() { tell(total.Load()) })()
	for _, part := range kept.Parts {
		if bad := s.write(ctx, key, part.Name, nowhere{}, func(n int) { total.Add(int64(n)) }); bad != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", part.Name, bad))
		}
	}
	return total.Load(), err
}

// Repair reads all snapshots and replaces damaged blocks with good copies from another store, if
// that store has them.
func (s *Shelf) Mend(ctx context.Context, from *Shelf) error {
	_, err := s.repository.Check(ctx, true, from.repository)
	return err
}

// discardWriter discards all writes.
type nowhere struct{}

func (nowhere) WriteAt(p []byte, _ int64) (int, error) { return len(p), nil }
