package replica

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/store/durable"
	"vmctl/store/filelock"
	"vmctl/vm/memory"

	"golang.org/x/sys/unix"
)

// Disks is the set of a guest's replica disks on this host. Rollback and Close may be called again
// after a crash or failure, and must then succeed.
type Disks interface {
	// WaitForRollbackMarker waits until every disk has reached the marker of a checkpoint.
	WaitForRollbackMarker(ctx context.Context, sequence uint64) error
	// Sync makes the data and the undo logs durable.
	Sync() error
	// Rollback refuses further writes, makes the undo logs durable and calls ready. If ready
	// succeeds, Rollback restores every disk to its state at the marker. If all disks are already
	// in that state, it may skip both the sync and the call of ready.
	Rollback(sequence uint64, ready func() error) error
	// RestoreMarker tells reopened disks that they have reached a marker since this host booted. They
	// need not store a marker that follows no write.
	RestoreMarker(sequence uint64)
	// StoreMarkers makes all markers so far survive this process without RestoreMarker.
	StoreMarkers() error
	// DropMarkers discards the rollback markers numbered less than before, and their undo data.
	DropMarkers(before uint64) error
	// MergeRollbackMarkers removes the rollback markers numbered greater than keep and less than
	// before, which belong to abandoned checkpoints. The disks can still be rolled back to marker
	// keep. The newest marker may remain.
	MergeRollbackMarkers(keep, before uint64) error
	// Close releases the images so that another program can write to them.
	Close() error
}

// defaultMarkerTimeout is how long a commit waits for the disks to reach its marker.
const defaultMarkerTimeout = 5 * time.Second

// Config describes a replica and where it is stored.
type Config struct {
	Dir           string             // persistent directory of this replica; created if missing
	RAMDir        string             // tmpfs directory; may be shared with other guests
	Name          string             // the guest's UUID, used as the prefix of its files in RAMDir
	Disks         Disks              // nil for a guest without disks; the caller must close them, unless ActivatePromotedCheckpoint has done so
	DiskPaths     []string           // images behind Disks, which Promote returns
	MaxRAM        func() int64       // checkpoints with more bytes of RAM are refused; nil for no limit
	SpareMemory   func() int64       // bytes still available in RAMDir; nil if unknown
	MarkerTimeout time.Duration      // 0 means defaultMarkerTimeout
	BootID        string             // empty to read it from the kernel
	Log           *slog.Logger       // nil disables logging
	Files         durable.FileSystem // performs the file operations
	// UnreservedMemory, if set, returns the part of SpareMemory that no other guest is entitled to.
	UnreservedMemory func() int64
	// SpendMemory, if set, deducts the growth of a staged delta from the SpareMemory of all guests.
	SpendMemory func(bytes int64)
	// OnEvent, if set, receives the kind and text of each event that the operator should see.
	OnEvent func(kind, text string)

	fileHook func(change, path string) error // for tests; runs before each file system change
}

// Replica is the peer's copy of one guest. All methods are safe for concurrent use. After Promote,
// a Replica accepts no more checkpoints until it is reopened.
type Replica struct {
	cfg   Config
	files files
	flock *os.File
	// floor is the lowest ownership epoch that the replica accepts. Fencing raises it before taking
	// the commit lock, so that a commit that is waiting for the lock is refused too.
	floor atomic.Uint64

	committed atomic.Bool // a checkpoint has been committed since Open
	inRounds  atomic.Bool // the newest checkpoint that has begun to arrive is a round of a migration

	lock           chan struct{} // the commit lock; holds one token
	rec            *record
	highestStarted beginMessage // highest (epoch, sequence) started
	hasMemory      bool         // the RAM file holds rec.Commit
	promoted       bool         // this process has called Promote
	rolledBack     bool         // the disks have been rolled back and released
	broken         error        // a commit failed after replacing the record file, so load must run again
	loads          uint64       // counts the calls of load, each of which deletes the files of uncommitted checkpoints
	volatile       bool         // rec is stored on tmpfs rather than durably; see volatile.go
	views          viewState

	incomingFile   string // file for an incoming full image; see PrepareRAMFile
	incomingUnused bool   // no image has been written to incomingFile yet

	connections []byte // the guest's open connections, as last reported by the owner

	ctx       context.Context // cancelled by Close
	cancel    context.CancelFunc
	closing   sync.Mutex
	receivers sync.WaitGroup
}

// Open opens a guest's replica, or creates an empty replica, and completes or undoes any operation
// that a crash interrupted. ctx applies only to Open itself.
func Open(ctx context.Context, cfg Config) (*Replica, error) {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Disks == nil {
		cfg.Disks = noDisks{}
	}
	if cfg.MarkerTimeout <= 0 {
		cfg.MarkerTimeout = defaultMarkerTimeout
	}
	if !isPlainName(cfg.Name) {
		return nil, fmt.Errorf("open replica: %q is not a valid guest name", cfg.Name)
	}
	if cfg.BootID == "" {
		id, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
		if err != nil {
			return nil, fmt.Errorf("open replica: read the boot id: %w", err)
		}
		cfg.BootID = strings.TrimSpace(string(id))
	}
	for _, dir := range []string{cfg.Dir, cfg.RAMDir} {
		if err := cfg.Files.MakeDir(dir); err != nil {
			return nil, fmt.Errorf("open replica: %w", err)
		}
	}
	r := &Replica{cfg: cfg, files: files{cfg.fileHook, cfg.Files}, lock: make(chan struct{}, 1)}
	r.ctx, r.cancel = context.WithCancel(context.WithoutCancel(ctx))
	flock, err := lockDir(cfg.Dir)
	if err != nil {
		return nil, fmt.Errorf("open replica of %s: %w", cfg.Name, err)
	}
	r.flock = flock
	if err := errors.Join(ctx.Err(), r.load()); err != nil {
		return nil, errors.Join(fmt.Errorf("open replica of %s: %w", cfg.Name, err), filelock.UnlockAndClose(flock))
	}
	r.lock <- struct{}{}
	return r, nil
}

// lockDir locks dir against other processes until the returned file is closed or this process
// exits.
func lockDir(dir string) (*os.File, error) {
	file, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	if err := unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w: %w", dir, errInUse, err), file.Close())
	}
	return file, nil
}

// load reads the record and brings the RAM image into line with it. The caller holds the commit
// lock or is Open.
func (r *Replica) load() error {
	rec, err := readRecord(r.cfg.Dir)
	if err != nil {
		return err
	}
	if r.volatile = false; rec.Superseded {
		rec = r.readVolatile(rec)
	}
	r.rec, r.hasMemory = rec, false
	r.loads++
	r.views.markReplaced()
	r.raiseFloor(rec.Floor)
	var keep []string
	if c := rec.Commit; c != nil {
		r.raiseFloor(c.Begin.Epoch)
		if r.hasMemory, err = r.restoreRAM(c); err != nil {
			return err
		}
		if r.hasMemory {
			keep = append(rec.ramFiles(), filepath.Base(r.volatilePath()))
			r.restoreMarkers()
		}
	}
	if err := r.resumeRollback(); err != nil {
		return err
	}
	if err := r.removeFiles(keep...); err != nil {
		return fmt.Errorf("remove leftover files: %w", err)
	}
	r.broken = nil
	return nil
}

// recoverIfBroken completes a commit that failed after it replaced the record file, by reloading
// the replica as Open does. That also deletes any uncommitted checkpoints of other streams. The
// caller holds the commit lock.
func (r *Replica) recoverIfBroken() error {
	if r.broken == nil {
		return nil
	}
	if err := r.load(); err != nil {
		return fmt.Errorf("finish a commit that failed (%w): %w", r.broken, err)
	}
	return nil
}

// restoreRAM reapplies any delta that a crash may have left half applied, and reports whether the
// checkpoint's RAM is available.
func (r *Replica) restoreRAM(c *commit) (bool, error) {
	if c.BootID != r.cfg.BootID {
		r.cfg.Log.Info("the host has rebooted since the last checkpoint, so the checkpoint's RAM is lost", "guest", r.cfg.Name, "sequence", c.Begin.Sequence)
		return false, nil
	}
	ram, err := r.files.openRAM(r.ramPath(c.RAM), c.Begin.RAMSize)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, memory.ErrWrongRAMSize) {
		r.cfg.Log.Warn("RAM of the last checkpoint is missing", "guest", r.cfg.Name, "sequence", c.Begin.Sequence, "error", err)
		return false, nil
	}
	if err != nil {
		return false, err
	}
	defer ram.Close()
	if c.Delta == "" {
		return true, nil
	}
	delta, err := os.Open(r.ramPath(c.Delta))
	if errors.Is(err, fs.ErrNotExist) {
		return true, nil // a delta is removed once it has been applied
	}
	if err != nil {
		return false, fmt.Errorf("open staged delta: %w", err)
	}
	defer delta.Close()
	if err := checkDelta(delta, c); err != nil {
		r.cfg.Log.Error("the staged delta of the last checkpoint is damaged, so the checkpoint's RAM is unusable", "guest", r.cfg.Name, "error", err)
		return false, nil
	}
	decoder := memory.NewDecoder(c.pages())
	defer decoder.Close()
	if err := applyDelta(delta, decoder, ram); err != nil {
		return false, fmt.Errorf("apply the delta of checkpoint %d/%d again: %w", c.Begin.Epoch, c.Begin.Sequence, err)
	}
	return true, r.files.remove(r.ramPath(c.Delta))
}

// removeFiles removes the guest's files in the RAM directory, except those in keep.
func (r *Replica) removeFiles(keep ...string) error {
	entries, err := os.ReadDir(r.cfg.RAMDir)
	if err != nil {
		return err
	}
	var errs error
	for _, entry := range entries {
		if name := entry.Name(); !slices.Contains(keep, name) && r.ownsFile(name) {
			errs = errors.Join(errs, r.files.remove(r.ramPath(name)))
		}
	}
	return errs
}

// fileName returns the name of a file in the RAM directory. suffix is "ram", "delta", "undo" or
// "record".
func (r *Replica) fileName(b beginMessage, suffix string) string {
	return fmt.Sprintf("%s-%016x-%016x.%s", r.cfg.Name, b.Epoch, b.Sequence, suffix)
}

func (r *Replica) ownsFile(name string) bool {
	rest, ok := strings.CutPrefix(name, r.cfg.Name+"-")
	if !ok {
		return false
	}
	stem, suffix, _ := strings.Cut(rest, ".")
	return len(stem) == 33 && stem[16] == '-' && slices.Contains([]string{"ram", "delta", "undo", "record", "record.new"}, suffix)
}

func (r *Replica) ramPath(name string) string { return filepath.Join(r.cfg.RAMDir, name) }

// raiseFloor raises the lowest accepted epoch to epoch. It never lowers it.
func (r *Replica) raiseFloor(epoch uint64) {
	for {
		old := r.floor.Load()
		if epoch <= old || r.floor.CompareAndSwap(old, epoch) {
			return
		}
	}
}

func (r *Replica) acquire(ctx context.Context) error {
	select {
	case <-r.lock:
		if r.ctx.Err() != nil {
			r.release()
			return errClosed
		}
		return nil
	case <-ctx.Done():
		return fmt.Errorf("wait for a commit to end: %w", ctx.Err())
	case <-r.ctx.Done():
		return errClosed
	}
}

func (r *Replica) release() { r.lock <- struct{}{} }

// Close ends the streams, waits for their receivers, and unlocks the replica for other processes.
// It does not close the disks.
func (r *Replica) Close() error {
	r.closing.Lock()
	r.cancel()
	r.closing.Unlock()
	r.receivers.Wait()
	<-r.lock
	defer r.release()
	if r.flock == nil {
		return nil
	}
	err := filelock.UnlockAndClose(r.flock)
	r.flock = nil
	return err
}

// noDisks implements Disks for a guest without disks.
type noDisks struct{}

func (noDisks) WaitForRollbackMarker(context.Context, uint64) error { return nil }

func (noDisks) Sync() error { return nil }

func (noDisks) Rollback(_ uint64, ready func() error) error { return ready() }

func (noDisks) RestoreMarker(uint64) {}

func (noDisks) StoreMarkers() error { return nil }

func (noDisks) DropMarkers(uint64) error { return nil }

func (noDisks) MergeRollbackMarkers(uint64, uint64) error { return nil }

func (noDisks) Close() error { return nil }

// Status describes a replica and its committed checkpoint.
type Status struct {
	MinAcceptedEpoch  uint64 // lowest ownership epoch that the replica accepts
	Epoch             uint64 // epoch of the committed checkpoint
	Sequence          uint64 // sequence of the committed checkpoint; 0 if there is none
	FullImageSequence uint64 // sequence of the last checkpoint that carried all RAM
	Time              int64  // wall-clock time of the pause, in Unix nanoseconds
	RunState          string // QEMU's run state before the pause
	HasMemory         bool   // the checkpoint's RAM is available
	Resumable         bool   // the guest can be resumed from the checkpoint
	InvalidReason     string // why there is no checkpoint, if the checkpoints were invalidated
	RAMPath           string // the checkpoint's RAM file; changes whenever all RAM is sent again
	IncomingRAMPath   string // RAM file of an incoming image, if no valid image exists; see PrepareRAMFile
	RAMSize           int64  // bytes
	AllocatedRAMBytes int64  // memory allocated to the RAM file
	DeviceStateBytes  int    // size of the device state
}

// Status returns the replica's status. It waits for a commit in progress to finish.
func (r *Replica) Status(ctx context.Context) (Status, error) {
	if err := r.acquire(ctx); err != nil {
		return Status{}, fmt.Errorf("status of the replica of %s: %w", r.cfg.Name, err)
	}
	defer r.release()
	s := Status{MinAcceptedEpoch: r.floor.Load()}
	if r.rec.Invalidation != nil && r.rec.Commit == nil {
		s.InvalidReason = r.rec.Invalidation.Reason
	}
	s.IncomingRAMPath = r.incomingPath()
	c := r.rec.Commit
	if c == nil {
		return s, nil
	}
	s.Epoch, s.Sequence, s.FullImageSequence, s.Time = c.Begin.Epoch, c.Begin.Sequence, c.Begin.Root, c.Begin.Time
	s.RunState, s.RAMSize, s.DeviceStateBytes = c.Begin.RunState, c.Begin.RAMSize, len(c.BlobData)
	s.HasMemory = r.hasMemory
	s.Resumable = s.HasMemory && r.broken == nil
	if s.HasMemory {
		s.RAMPath = r.ramPath(c.RAM)
		bytes, err := memory.AllocatedBytes(s.RAMPath)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			return s, err
		}
		s.AllocatedRAMBytes = bytes
	}
	return s, nil
}

// HasCommittedSinceOpen reports whether this Replica has committed a checkpoint that is still valid. It is true before
// the owner receives the acknowledgement. Unlike Status, it does not wait for the commit lock.
func (r *Replica) HasCommittedSinceOpen() bool { return r.committed.Load() }

// IsReceivingMigrationRounds reports whether the newest checkpoint that has begun to arrive is a round of a
// migration. It does not wait for the commit lock.
func (r *Replica) IsReceivingMigrationRounds() bool { return r.inRounds.Load() }
