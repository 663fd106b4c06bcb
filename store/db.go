package store

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	bolt "go.etcd.io/bbolt"
	berrors "go.etcd.io/bbolt/errors"
)

const (
	// pageSize is fixed so that a file is portable between hosts with different page sizes.
	pageSize = 4096
	// mapSize is the initial mmap size, which costs address space, not memory. Up to this size a
	// growing file needs no remapping, so a writer never waits for readers.
	mapSize = 64 << 20
	// growStep is the amount by which the (sparse) file grows at a time.
	growStep           = 1 << 20
	defaultLockTimeout = 2 * time.Second
)

// Options configure Open.
type Options struct {
	// LockTimeout is how long to wait for another process to release the file. Zero means 2 s; a
	// negative value means no wait.
	LockTimeout time.Duration
	// Schema lists every migration, oldest first. Append only, never reorder.
	Schema []SchemaMigration
	// Features lists the features that this program knows; see Tx.RequireFeature.
	Features []string
	// Log may be nil.
	Log *slog.Logger
}

// DB is an open store file. All methods are safe for concurrent use.
type DB struct {
	path string
	file *os.File
	bolt *bolt.DB
	log  *slog.Logger

	features []string

	broken  atomic.Pointer[error] // set once: the reason why writes are rejected
	backups sync.Mutex            // serializes backups, which remove each other's temporary files
	readers atomic.Int64          // the open read-only transactions
	batcher batcher
	close   sync.Once
}

// Open opens the file at path and migrates it to the current schema. A missing file is created with
// mode 0600, but its directory must exist. Errors wrap ErrLocked, ErrSchema, ErrCorrupt or ErrFull
// where they apply.
func Open(path string, o Options) (*DB, error) {
	if o.LockTimeout == 0 {
		o.LockTimeout = defaultLockTimeout
	}
	if o.Log == nil {
		o.Log = slog.New(slog.DiscardHandler)
	}
	db, err := open(path, o)
	if err != nil {
		return nil, fmt.Errorf("open store: %w", err)
	}
	return db, nil
}

func open(path string, o Options) (*DB, error) {
	file, err := openLocked(path, o.LockTimeout)
	if err != nil {
		return nil, explainFull(err, path)
	}
	current, err := verifyFile(file)
	if err != nil {
		_ = file.Close()
		return nil, corruptError(path, "%v", err)
	}
	if current.otherDamaged {
		o.Log.Warn("store: one of the two meta pages is damaged, as after a power cut during a commit; using the other",
			"path", path, "transaction", current.txid)
	}
	db := &DB{path: path, file: file, log: o.Log, features: o.Features}
	if err := db.openBolt(); err != nil {
		_ = release(file)
		return nil, err
	}
	if err := db.upgrade(o.Schema, current); err != nil {
		return nil, errors.Join(err, db.Close())
	}
	db.removeStale(path)
	o.Log.Debug("store: open", "path", path, "schema", len(o.Schema), "transaction", current.txid)
	return db, nil
}

// openBolt passes the locked file to bbolt. bbolt panics on corruption, and reading past the end of
// a mapped file faults; both become ErrCorrupt.
func (db *DB) openBolt() (err error) {
	defer db.recoverDamage(&err, anyPanic)()
	db.bolt, err = bolt.Open(db.path, 0o600, &bolt.Options{
		PageSize:        pageSize,
		InitialMmapSize: mapSize,
		NoStatistics:    true,
		OpenFile:        func(string, int, os.FileMode) (*os.File, error) { return db.file, nil },
	})
	if err != nil {
		return corruptError(db.path, "%v", err)
	}
	db.bolt.AllocSize = growStep
	return nil
}

// Close waits for running transactions and releases the file. It may be called more than once.
func (db *DB) Close() (err error) {
	db.close.Do(func() {
		if why := db.broken.Load(); why != nil && errors.Is(*why, ErrCorrupt) {
			// bbolt may have panicked while holding its locks, so close the file directly.
			err = release(db.file)
			return
		}
		err = db.bolt.Close()
	})
	if err != nil {
		return fmt.Errorf("close store %s: %w", db.path, err)
	}
	return nil
}

// View runs fn in a read-only transaction with a consistent view, and returns fn's error. Values
// read remain valid after the transaction.
func (db *DB) View(fn func(*Tx) error) (err error) {
	if why := db.broken.Load(); why != nil && errors.Is(*why, ErrCorrupt) {
		return *why
	}
	db.readers.Add(1)
	defer db.readers.Add(-1)
	defer db.recoverDamage(&err, damageOnly)()
	return db.begin(false, func(tx *Tx) error { return fn(tx) })
}

// Update runs fn in a write transaction and commits durably if fn returns nil. An error from fn is
// returned unchanged, and a full disk yields ErrFull. After any error except ErrUncertain, nothing
// was stored. Revisions and sequence numbers from a failed transaction may be issued again.
func (db *DB) Update(fn func(*Tx) error) error { return db.update(fn, true) }

// UpdateIfChanged is like Update, but skips the commit if fn wrote nothing. Unlike with Update, a
// nil error therefore does not show that the disk is writable.
func (db *DB) UpdateIfChanged(fn func(*Tx) error) error { return db.update(fn, false) }

func (db *DB) update(fn func(*Tx) error, alwaysCommit bool) (err error) {
	if why := db.broken.Load(); why != nil {
		return *why
	}
	defer db.recoverDamage(&err, damageOnly)()
	return db.begin(true, func(tx *Tx) error {
		if err := fn(tx); err != nil || !alwaysCommit && !tx.wrote {
			return err
		}
		return db.commit(tx.bolt)
	})
}

// InterceptCommit is nil in vmctl. Tests of crashes set it before they open a store. It gets the store's path, and
// either returns the result of commit, or an error without calling it.
var InterceptCommit func(path string, commit func() error) error

func (db *DB) commit(tx *bolt.Tx) error {
	if InterceptCommit != nil {
		return InterceptCommit(db.path, func() error { return db.writeOut(tx) })
	}
	return db.writeOut(tx)
}

func (db *DB) writeOut(tx *bolt.Tx) (err error) {
	defer db.recoverDamage(&err, anyPanic)()
	id := tx.ID()
	if err := tx.Commit(); err != nil {
		return db.commitFailed(id, err)
	}
	return nil
}

func (db *DB) begin(write bool, fn func(*Tx) error) error {
	inner, err := db.bolt.Begin(write)
	if errors.Is(err, berrors.ErrDatabaseNotOpen) {
		return fmt.Errorf("store %s: %w", db.path, ErrClosed)
	} else if err != nil {
		return fmt.Errorf("store %s: begin a transaction: %w", db.path, err)
	}
	tx := &Tx{bolt: inner}
	defer func() {
		tx.bolt = nil
		db.rollback(inner)
	}()
	return fn(tx)
}

func (db *DB) rollback(tx *bolt.Tx) {
	var damage error // recorded in db.broken for later callers
	defer db.recoverDamage(&damage, anyPanic)()
	_ = tx.Rollback() // returns "closed" after a commit, as expected
}

// Tx is an open transaction. It is valid only inside the function passed to View or Update, and
// only on that function's goroutine.
type Tx struct {
	bolt  *bolt.Tx
	wrote bool // a bucket was opened for writing
}

// read returns a bucket, or nil if it was never written to.
func (tx *Tx) read(bucket []byte) (*bolt.Bucket, error) {
	if tx.bolt == nil {
		return nil, fmt.Errorf("read %s: transaction %w", describeBucket(bucket), ErrClosed)
	}
	return tx.bolt.Bucket(bucket), nil
}

// write returns a bucket for writing, and creates it if necessary.
func (tx *Tx) write(bucket []byte) (*bolt.Bucket, error) {
	if tx.bolt == nil {
		return nil, fmt.Errorf("write %s: transaction %w", describeBucket(bucket), ErrClosed)
	}
	if !tx.bolt.Writable() {
		return nil, fmt.Errorf("write %s: %w", describeBucket(bucket), ErrReadOnly)
	}
	tx.wrote = true
	b, err := tx.bolt.CreateBucketIfNotExists(bucket)
	if err != nil {
		return nil, fmt.Errorf("write %s: %w", describeBucket(bucket), err)
	}
	return b, nil
}

// nextRevision increments and returns the file-wide revision counter.
func (tx *Tx) nextRevision() (uint64, error) {
	b := tx.bolt.Bucket(systemBucket)
	if b == nil {
		return 0, errors.New("the store's revision counter is missing")
	}
	return b.NextSequence()
}

// put stores value under key if check accepts the existing record. check may change the epoch to
// store, which defaults to the existing one.
func (tx *Tx) put(bucket []byte, key string, value any, check func(old stamp, exists bool, epoch *uint64) error) (uint64, error) {
	b, err := tx.write(bucket)
	if err != nil {
		return 0, err
	}
	k := []byte(key)
	var old stamp
	raw := b.Get(k)
	if raw != nil {
		if old, err = decodeRecord(bucket, k, raw, nil); err != nil {
			return 0, err
		}
	}
	epoch := old.epoch
	if err := check(old, raw != nil, &epoch); err != nil {
		return 0, fmt.Errorf("write %s %q: %w", describeBucket(bucket), key, err)
	}
	revision, err := tx.nextRevision()
	if err != nil {
		return 0, err
	}
	record, err := encodeRecord(bucket, k, stamp{revision, epoch}, value)
	if err != nil {
		return 0, err
	}
	if err := b.Put(k, record); err != nil {
		return 0, fmt.Errorf("write %s %q: %w", describeBucket(bucket), key, explainKey(err))
	}
	return revision, nil
}

func explainKey(err error) error {
	switch {
	case errors.Is(err, berrors.ErrKeyRequired):
		return errors.New("the key is empty")
	case errors.Is(err, berrors.ErrKeyTooLarge):
		return fmt.Errorf("the key is longer than %d bytes", bolt.MaxKeySize)
	}
	return err
}
