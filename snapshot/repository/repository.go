package repository

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/klauspost/compress/zstd"
)

// Directories in a backend.
const (
	packsDir     = "packs/"
	indexDir     = "index/"
	snapshotsDir = "snapshots/"
	workDir      = "work/"
)

const (
	minBlockSize = 4 << 10
	maxBlockSize = 1 << 20
	blockSize    = 64 << 10
)

// Options configures an open repository.
type Options struct {
	// Key encrypts the repository. A trailing line ending is ignored. An empty key means no
	// encryption.
	Key []byte
	// Exclusive declares that no other process uses the backend, so the locks of other processes
	// are stale immediately.
	Exclusive bool
	// LockOwnerID names the owner of the lock files that this process writes, and stays the same across
	// restarts and reboots. Only one process at a time may use a name, so a lock file with this
	// name from another process is treated as stale at once. If LockOwnerID is empty, the lock files
	// have no owner name.
	LockOwnerID string
	// Threads is how many blocks are hashed or compressed concurrently. The default is GOMAXPROCS.
	Threads int
	// HighCompression takes twice the CPU time to save about 10% of the space. It suits slow or
	// expensive backends. Whole frames that are copied from another repository stay as they are.
	HighCompression bool
	// MaintainCatalog enables a list, stored in the repository, of the snapshots that the repository should
	// have. Prune then refuses to run while files are missing. The option is meant for repositories
	// that users copy and share, where a copy may be incomplete.
	MaintainCatalog bool
	// AuditsOnlyRecords makes Prune refuse only for missing records. Writers that keep no catalog must use CatalogingBackend.
	AuditsOnlyRecords bool
	// PrunesBelowDamage lets Prune free what only an unreadable tree node references, once Check has found that node's pack damaged,
	// or after AcceptUnreadableTrees. It suits a repository that has no copy from which the node could be repaired.
	PrunesBelowDamage bool
	// CatalogLabel, if not nil, returns a text to store in the catalog for a snapshot. The text tells the
	// user which snapshot was lost if the snapshot's metadata file goes missing.
	CatalogLabel func(Snapshot) string
	// FindSpare, if not nil, supplies the blocks that are damaged or missing here, to readers and to Check.
	FindSpare SpareFunc
}

// Repository is an open repository. It is safe for concurrent use and does not need to be closed.
type Repository struct {
	backend         Backend
	options         Options
	header          header
	envelope        envelope
	now             func() time.Time
	process         string // distinguishes this process's locks from those of a dead process
	packTargetSize  int    // size at which a pack is finished
	indexTargetSize int    // size at which an index file is finished

	threads chan struct{} // one token per busy worker
	encoder *zstd.Encoder
	decoder *zstd.Decoder
	frames  frameCache

	lacksBlocks atomic.Bool // the last prune or check has missed a block, whose index entry may be gone too

	damage        damageLog
	rottenHeaders []string // both header files, if they differed slightly when the repository was opened

	loading      sync.Mutex // serializes loading the index
	mu           sync.RWMutex
	table        *table                  // the loaded index; replaced when packs disappear
	records      map[string]Snapshot     // cache of the last listing, by ID; a snapshot's metadata never changes
	catalogCache map[string]*catalogFile // cache of catalog files, by name
}

// Init creates a repository in an empty backend and opens it.
func Init(ctx context.Context, backend Backend, options Options) (*Repository, error) {
	options.Key = trimKey(options.Key)
	switch _, err := backend.Get(ctx, headerFile, 0, 1); {
	case err == nil:
		return nil, fmt.Errorf("%w in %s", ErrExists, backend)
	case !errors.Is(err, ErrNotFound) && !errors.Is(err, errNoBucket) && !errors.Is(err, ErrNoRepository):
		return nil, err // an outage may hide a header, whose key would be lost
	}
	directories := []string{indexDir, snapshotsDir, workDir}
	for _, digit := range hexDigits {
		directories = append(directories, packsDir+string(digit)+"/")
	}
	if err := backend.InitLayout(ctx, directories); err != nil {
		return nil, fmt.Errorf("create a repository in %s: %w", backend, err)
	}
	errNotEmpty := errors.New("not empty")
	err := backend.List(ctx, snapshotsDir, func(string, int64) error { return errNotEmpty })
	if errors.Is(err, errNotEmpty) {
		return nil, fmt.Errorf("%w in %s, but its file %s is missing, and nothing there can be read without that file", ErrExists, backend, headerFile)
	}
	if err != nil {
		return nil, err
	}
	h := header{Format: formatName, Version: formatVersion, ID: newID(), Block: blockSize, Created: time.Now().UTC().Truncate(time.Second)}
	var master []byte
	if len(options.Key) > 0 {
		master = make([]byte, masterKeySize)
		_, _ = rand.Read(master) // never fails
		if err := h.addKey(master, options.Key); err != nil {
			return nil, err
		}
	}
	if err := h.put(ctx, backend); err != nil {
		return nil, fmt.Errorf("create a repository in %s: %w", backend, err)
	}
	r, err := open(backend, options, h, master)
	if err != nil {
		return nil, err
	}
	if options.toleratesMissingPacks() {
		_, _ = r.FindMissingRecords(ctx) // it begins the catalog, which the first prune does otherwise
	}
	return r, r.ensureReserve(ctx)
}

// Open opens the repository in a backend. It returns ErrWrongKey if the key does not match. If the
// backend has no repository, it returns ErrUnreachable, because an unmounted disk looks like an
// empty directory.
func Open(ctx context.Context, backend Backend, options Options) (*Repository, error) {
	options.Key = trimKey(options.Key)
	h, err := readHeader(ctx, backend)
	if !errors.Is(err, ErrUnreachable) {
		r, err := openRotten(backend, options, readRottenHeaders(ctx, backend))
		if r != nil || err != nil {
			return r, err
		}
	}
	if err != nil {
		return nil, err
	}
	master, err := h.masterKey(options.Key)
	if err != nil {
		return nil, fmt.Errorf("open the repository in %s: %w", backend, err)
	}
	return open(backend, options, h, master)
}

func open(backend Backend, options Options, h header, master []byte) (*Repository, error) {
	if options.Threads <= 0 {
		options.Threads = runtime.GOMAXPROCS(0)
	}
	r := &Repository{
		backend:         backend,
		options:         options,
		header:          h,
		envelope:        envelope{master},
		now:             time.Now,
		process:         processToken,
		packTargetSize:  packSize,
		indexTargetSize: indexSize,
		threads:         make(chan struct{}, options.Threads),
		table:           &table{},
		records:         map[string]Snapshot{},
	}
	level := zstd.SpeedFastest
	if options.HighCompression {
		level = zstd.SpeedDefault
	}
	var err error
	r.encoder, r.decoder, err = codersFor(options.Threads, level)
	return r, err
}

// coders caches zstd encoders and decoders by thread count and level. Each takes megabytes of
// memory, so all repositories in a process share them.
var coders struct {
	sync.Mutex
	encoders map[[2]int]*zstd.Encoder
	decoders map[int]*zstd.Decoder
}

// PrepareCoders creates the shared coders for the default number of threads. A test calls it before its first synctest bubble,
// because their channels would otherwise belong to that bubble.
func PrepareCoders() {
	for _, level := range []zstd.EncoderLevel{zstd.SpeedFastest, zstd.SpeedDefault} {
		encoder, _, err := codersFor(runtime.GOMAXPROCS(0), level)
		if err == nil { // opening a repository reports the error
			encoder.EncodeAll([]byte{0}, nil)
		}
	}
}

func codersFor(threads int, level zstd.EncoderLevel) (*zstd.Encoder, *zstd.Decoder, error) {
	coders.Lock()
	defer coders.Unlock()
	if coders.encoders == nil {
		coders.encoders, coders.decoders = map[[2]int]*zstd.Encoder{}, map[int]*zstd.Decoder{}
	}
	key := [2]int{threads, int(level)}
	if coders.encoders[key] == nil {
		encoder, err := zstd.NewWriter(
			nil,
			zstd.WithEncoderConcurrency(threads),
			zstd.WithWindowSize(frameSize),
			zstd.WithEncoderCRC(false),
			zstd.WithEncoderLevel(level),
		)
		if err != nil {
			return nil, nil, err
		}
		coders.encoders[key] = encoder
	}
	if coders.decoders[threads] == nil {
		decoder, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(threads), zstd.WithDecoderMaxMemory(maxFrameSize))
		if err != nil {
			return nil, nil, err
		}
		coders.decoders[threads] = decoder
	}
	return coders.encoders[key], coders.decoders[threads], nil
}

// ID returns the repository's unique ID. Copies of a repository have the same ID.
func (r *Repository) ID() string { return r.header.ID }

// IsEncrypted reports whether a key is needed to read the repository.
func (r *Repository) IsEncrypted() bool { return r.envelope.master != nil }

// goWorker runs CPU-bound work in a goroutine as soon as a worker token is free.
func (r *Repository) goWorker(work func()) (done chan struct{}) {
	done = make(chan struct{})
	go func() {
		defer close(done)
		r.threads <- struct{}{}
		defer func() { <-r.threads }()
		work()
	}()
	return done
}

const hexDigits = "0123456789abcdef"

// newID returns a file name of 128 random bits.
func newID() string {
	raw := make([]byte, 16)
	_, _ = rand.Read(raw) // never fails
	return fmt.Sprintf("%x", raw)
}

// isValidID reports whether id has the format that newID returns.
func isValidID(id string) bool {
	for _, c := range id {
		if (c < '0' || c > '9') && (c < 'a' || c > 'f') {
			return false
		}
	}
	return len(id) == 32
}

var (
	// ErrUnreachable means that the backend cannot be reached, such as an unmounted disk or an
	// unresponsive server. Stored data is unaffected. The CLI matches the error's text, which must
	// not change.
	ErrUnreachable = errors.New("the target is unavailable")
	// ErrNotFound means that a file, snapshot or stream does not exist.
	ErrNotFound = errors.New("not found")
	// ErrExists means that the backend already holds a repository.
	ErrExists = errors.New("a repository already exists")
	// ErrWrongKey means that the key is wrong or missing, or was given for an unencrypted
	// repository.
	ErrWrongKey = errors.New("wrong key")
	// ErrDamaged means that a file differs from what was written.
	ErrDamaged = errors.New("damaged")
	// ErrFilesMissing means that the repository lacks snapshot metadata files or pack files; see
	// FindMissingData.
	ErrFilesMissing = errors.New("files are missing")
	// ErrFull means that the backend is out of space. The file being written is absent.
	ErrFull = errors.New("not enough free space")
	// ErrPruneRunning means that another prune of the repository is running.
	ErrPruneRunning = errors.New("another prune is under way")
	// ErrLockExpired means that a lock was not refreshed in time, so a prune may have removed data
	// that its holder relies on.
	ErrLockExpired = errors.New("the repository lock expired")
)

// UnreadableSnapshotError reports that the record (metadata file) of one snapshot is unreadable.
type UnreadableSnapshotError struct {
	ID  string
	Err error
}

func (e UnreadableSnapshotError) Error() string { return e.Err.Error() }

func (e UnreadableSnapshotError) Unwrap() error { return e.Err }
