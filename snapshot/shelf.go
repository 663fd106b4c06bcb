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

// Names of a snapshot's parts. A disk's is its own behind diskPart.
const (
	diskPart   = "disk."
	memoryPart = "memory"
	devicePart = "devices"
	recordWord = "record" // in the description

	provenanceWord = "provenance" // in the description of a backup
)

// Boot files, by the names of their parts.
const (
	Kernel = "kernel"
	Initrd = "initrd"
)

// Shelf is a repository that has snapshots of guests.
type Shelf struct{ repository *repository.Repository }

// NewShelf has its snapshots in a repository.
func NewShelf(r *repository.Repository) *Shelf { return &Shelf{r} }

// Taking is what a snapshot is made of.
type Taking struct {
	Record
	// Open opens a disk, by its place in the record, as it was. It may be called again when
	// that fails.
	Open func(ctx context.Context, disk int) (Shown, error)
	// Plain, if set, gives the disks in place of Open.
	Plain func(disk int) Plain
	// Earlier are the IDs of snapshots since which it is known what has changed on the disks,
	// the best first, and Changed tells that of one disk.
	Earlier []string
	Changed func(ctx context.Context, disk int, earlier string) (repository.Extents, error)
	// Same says at the end whether all that was read is of one instant.
	Same   func() error
	Memory *memory.Content // nil: none
	// Since is the ID of an earlier snapshot, if the memory has only what may have changed since
	// then.
	Since   string
	Devices []byte
	Boot    map[string]string // paths by part
}

// tellEvery is the time between two words about how far a snapshot is.
const tellEvery = 200 * time.Millisecond

// Put keeps a snapshot. tell hears how many bytes were read. After an error there is none.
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

// telling calls tell from time to time until stop is called.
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

// earlier is the snapshot that the disks are compared with by what was written since; nil: they
// are read whole.
func (s *Shelf) earlier(ctx context.Context, t Taking) (*repository.Snapshot, string) {
	for _, id := range t.Earlier {
		if kept := s.find(ctx, t.VM, id); kept != nil {
			return kept, id
		}
	}
	return nil, ""
}

// find is a snapshot of a guest that can be read; nil: there is none.
func (s *Shelf) find(ctx context.Context, vm, id string) *repository.Snapshot {
	all, _ := s.repository.Snapshots(ctx) // of those that cannot be read nothing can be taken over
	for i, kept := range all {
		if one, err := Parse(kept); err == nil && one.ID == id && one.VM == vm {
			return &all[i]
		}
	}
	return nil
}

// putContent writes all of a snapshot, and says how much that is.
func (s *Shelf) putContent(ctx context.Context, w *repository.Writer, t Taking, earlier string) (bytes int64, err error) {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	booted := make(chan error, 1)
	go func() { // the rest waits for QEMU at times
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

// Plain is content that does not change, such as a copy of memory. Data is the first run of bytes
// at or after from that may be other than zero; io.EOF if there is none.
type Plain interface {
	io.ReaderAt
	Data(from int64) (start, end int64, err error)
}

// plainSource is that as the repository reads it.
type plainSource struct{ Plain }

func (p plainSource) Data(from int64) (repository.Extent, error) {
	start, end, err := p.Plain.Data(from)
	return repository.Extent{Start: start, End: end}, err
}

// Parse reads the record of a guest's snapshot from that of the repository.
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

// List gives all snapshots, the oldest first. The error is about some that cannot be read.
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

// Unreadable are the keys of the records that an error is about. If one of List has any, the list has
// all other snapshots.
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

// Target is a new file, all zeroes, that content is written to.
type Target interface{ io.WriterAt }

// whole has nothing to punch: it begins with zeroes.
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

// Disk writes a disk to a new file of its size, all zeroes. wrote hears of each piece, from
// several goroutines.
func (s *Shelf) Disk(ctx context.Context, key, disk string, to Target, wrote func(int)) error {
	return s.write(ctx, key, diskPart+disk, to, wrote)
}

// BootFile writes a kernel or initrd to a new file.
func (s *Shelf) BootFile(ctx context.Context, key, name string, to Target) error {
	return s.write(ctx, key, name, to, func(int) {})
}

// Memory is that of a guest as a file. It may have much of what it is to have already.
type Memory interface {
	io.ReaderAt
	io.WriterAt
	Has(from, end int64) (bool, error) // see repository.Renewed
	// Zero makes a range read as zeroes.
	Zero(off, length int64) error
}

// renewed is that as the repository writes it.
type renewed struct{ Memory }

func (r renewed) Punch(off, length int64) error { return r.Zero(off, length) }

// Known says what such a file has: the memory of an earlier snapshot of the guest, but for some parts.
type Known struct {
	ID      string
	Changed repository.Extents
}

// Memory has a file of so many bytes have the memory, and gives the devices' state. known may be nil.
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

// differing is where a file may differ from the memory of a snapshot; nil: nobody knows.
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

// Copy has another shelf keep a snapshot of this one, too. Only what that has not yet is
// written there, also after a try that was cut off. tell hears how many bytes were read.
func (s *Shelf) Copy(ctx context.Context, one Snapshot, to *Shelf, tell func(read int64)) (made Snapshot, err error) {
	return s.CopyAsBackup(ctx, one, to, "", tell)
}

// CopyAsBackup is Copy that stores the copy's provenance, in place of any that the snapshot has.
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
		if errors.Is(err, repository.ErrFull) { // others may need the room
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
	tell(w.Read()) // the commit may take long, and has no progress of its own
	if kept, err = w.Commit(ctx, kept.Description); err != nil {
		return made, err
	}
	return Parse(kept)
}

// Get is one snapshot.
func (s *Shelf) Get(ctx context.Context, key string) (Snapshot, error) {
	kept, err := s.repository.Get(ctx, key)
	if err != nil {
		return Snapshot{}, err
	}
	return Parse(kept)
}

// Remove removes a snapshot; the others stay whole. Its space comes back with the next Prune.
func (s *Shelf) Remove(ctx context.Context, key string) error { return s.repository.Remove(ctx, key) }

// Prune gives back the space that no snapshot needs, and says how many bytes that are.
func (s *Shelf) Prune(ctx context.Context) (freed int64, err error) {
	done, err := s.repository.Prune(ctx)
	return done.Freed, err
}

// Verify reads all of a snapshot, and says how many bytes it has read.
func (s *Shelf) Verify(ctx context.Context, key string) (read int64, err error) {
	return s.ReadAll(ctx, key, func(int64) {})
}

// ReadAll is Verify. tell hears how many bytes were read.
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

// Mend reads all snapshots, and takes what is damaged from another shelf, if that has it.
func (s *Shelf) Mend(ctx context.Context, from *Shelf) error {
	_, err := s.repository.Check(ctx, true, from.repository)
	return err
}

// nowhere forgets what is written to it.
type nowhere struct{}

func (nowhere) WriteAt(p []byte, _ int64) (int, error) { return len(p), nil }
