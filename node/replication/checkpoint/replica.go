package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"vmctl/node/replication/ledger"
	"vmctl/node/replication/mirror"
	"vmctl/node/replication/replica"
	"vmctl/node/replication/undo"
	"vmctl/store/durable"
)

// Stream is a connection that carries either disk writes or checkpoints. wire.Conn implements it.
type Stream = replica.Stream

// identityFile is the name of the mirror.ReplicaStateFile in ReplicaConfig.Dir.
const identityFile = "identity"

// DiskImage describes the local replica of one guest disk. The image is always raw.
type DiskImage struct {
	Name string
	Path string
	Size int64 // bytes
	// PreviousSize, if not 0, is a smaller size that the image may still have. OpenReplica grows
	// such an image to Size.
	PreviousSize int64
	// UndoBase, if set, replaces Path as the name that locates the undo logs.
	UndoBase string
}

// ReplicaConfig describes a guest's replica and where it is stored.
type ReplicaConfig struct {
	UUID        string
	Epoch       uint64 // the owner's epoch; earlier epochs are refused
	Dir         string // persistent directory for the replica's record
	RAMDir      string // tmpfs directory for guest memory
	Disks       []DiskImage
	MaxRAM      func() int64 // RAM size in the guest's current spec; nil for no limit
	SpareMemory func() int64 // bytes still available in RAMDir; nil if unknown
	BootID      string       // this host's boot ID; empty to read it from the kernel
	// WatchesImages makes the replica notice that another program has changed an image, while it was open or closed. It
	// needs BootID and BootTime.
	WatchesImages bool
	BootTime      time.Time
	// MaxResyncUndoBytes is the maximum number of bytes used to preserve the disks' consistent content
	// during a resync. 0 means a quarter of their size.
	MaxResyncUndoBytes int64
	Ledger             *ledger.Ledger          // resync metadata of this host's copy of the disks; may be nil
	DivergedBlockLog   *DivergedBlockLogConfig // preserves the diverged blocks of a former owner's disks; may be nil
	OwnerSilentSince   func() time.Time        // when the owner last became unreachable; may be nil
	OwnerLastSeen      func() time.Time        // when the last message from the owner arrived; may be nil
	// UnreservedMemory, if set, returns the part of SpareMemory that no other guest is entitled to.
	UnreservedMemory func() int64
	// SpendMemory, if set, deducts the growth of a staged delta from the SpareMemory of all guests.
	SpendMemory func(bytes int64)
	// OnEvent, if set, receives the kind and text of each event that the operator should see.
	OnEvent func(kind, text string)
	Log     *slog.Logger

	files durable.FileSystem // lets tests intercept file operations
}

// Replica is the secondary side of one guest: its disks with their undo logs, and its last
// checkpoint. It is safe for concurrent use.
type Replica struct {
	config        ReplicaConfig
	disks         map[string]*undo.Disk
	identity      *mirror.ReplicaStateFile
	receiver      *mirror.Receiver // nil if the guest has no disks
	replica       *replica.Replica
	mergeReported bool // the event about merged undo logs was emitted since the last commit; guarded by the commit lock
	setBackTo     time.Time
}

// OpenReplica opens a replica, or creates an empty replica if none exists.
func OpenReplica(ctx context.Context, config ReplicaConfig) (_ *Replica, err error) {
	r := &Replica{config: config, disks: map[string]*undo.Disk{}}
	defer func() {
		if err != nil {
			err = errors.Join(err, r.closeDisks())
		}
	}()
	if err := config.CheckImages(); err != nil {
		return nil, fmt.Errorf("open the replica: %w", err)
	}
	var paths []string
	fresh := false
	for _, d := range config.Disks {
		if err := config.files.MakeDir(filepath.Dir(d.Path)); err != nil {
			return nil, fmt.Errorf("open the replica: %w", err)
		}
		disk, err := openDisk(config.files, d)
		if err != nil {
			return nil, fmt.Errorf("open the replica's disk %s: %w", d.Name, err)
		}
		r.disks[d.Name] = disk
		if config.WatchesImages {
			if err := disk.Watch(config.boot()); err != nil {
				return nil, fmt.Errorf("open the replica: %w", err)
			}
		}
		fresh = fresh || disk.WasCreatedByOpen()
		paths = append(paths, d.Path)
	}
	rc := replica.Config{
		Dir:         config.Dir,
		RAMDir:      config.RAMDir,
		Name:        config.UUID,
		MaxRAM:      config.MaxRAM,
		DiskPaths:   paths,
		Log:         config.Log,
		Files:       config.files,
		BootID:      config.BootID,
		SpareMemory: config.SpareMemory,
		OnEvent:     config.OnEvent,

		UnreservedMemory: config.UnreservedMemory,
		SpendMemory:      config.SpendMemory,
	}
	if len(r.disks) > 0 {
		if err := config.files.MakeDir(config.Dir); err != nil {
			return nil, fmt.Errorf("open the replica: %w", err)
		}
		if r.identity, err = mirror.OpenReplicaStateFile(config.files, filepath.Join(config.Dir, identityFile), config.BootID, paths); err != nil {
			return nil, err
		}
		if fresh {
			if err := r.identity.RotateContentID(); err != nil {
				return nil, err
			}
		}
		resynced, err := r.retain()
		if err != nil {
			return nil, fmt.Errorf("open the replica: %w", err)
		}
		r.receiver = mirror.NewReceiver(mirror.ReceiverOptions{
			OnResynced:         resynced,
			Guest:              config.UUID,
			Epoch:              config.Epoch,
			Disks:              r.disks,
			StateFile:          r.identity,
			Ledger:             config.Ledger,
			MaxResyncUndoBytes: config.MaxResyncUndoBytes,
			OwnerSilentSince:   config.OwnerSilentSince,
			OwnerLastSeen:      config.OwnerLastSeen,
			OnEvent:            config.OnEvent,
		}, config.Log)
		if err := r.receiver.RecoverPreResyncUndoLogs(); err != nil {
			return nil, fmt.Errorf("open the replica: %w", err)
		}
		rc.Disks = (*replicaDisks)(r)
	}
	r.replica, err = replica.Open(ctx, rc)
	return r, err
}

// IsReplicaDamaged reports whether OpenReplica failed because of the contents of the replica's
// files, in which case retrying cannot help.
func IsReplicaDamaged(err error) bool {
	return errors.Is(err, undo.ErrWrongDiskSize) || errors.Is(err, undo.ErrDamaged) || errors.Is(err, undo.ErrModified) || errors.Is(err, errImageGone) ||
		errors.Is(err, undo.ErrNoSuchMarker) || errors.Is(err, replica.ErrRecordDamaged)
}

// openDisk opens a disk, growing it first if necessary. Growing preserves the current content and
// all retained older versions; the new part reads as zeros in each of them.
func openDisk(files durable.FileSystem, d DiskImage) (*undo.Disk, error) {
	if d.PreviousSize != 0 {
		if err := undo.RemoveStamp(d.undoBase()); err != nil {
			return nil, err
		}
		if err := undo.GrowImage(files, d.Path, d.PreviousSize, d.Size); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	return undo.OpenWithLogAt(files, d.Path, d.undoBase(), d.Size)
}

// ReceiveDiskWrites applies the owner's disk writes until the stream ends.
func (r *Replica) ReceiveDiskWrites(ctx context.Context, stream Stream) error {
	if r.receiver == nil {
		stream.Close()
		return errors.New("the guest has no disks")
	}
	return r.receiver.Serve(ctx, stream)
}

// ReceiveCheckpoints receives the owner's checkpoints until the stream ends.
func (r *Replica) ReceiveCheckpoints(ctx context.Context, stream Stream) error {
	return r.replica.ReceiveCheckpoints(ctx, stream)
}

// PrepareRAMFile creates the RAM file for the first checkpoint before that checkpoint arrives.
func (r *Replica) PrepareRAMFile(ctx context.Context) error { return r.replica.PrepareRAMFile(ctx) }

// PrepareDiskHandshake returns the replica's identity and ledger state, which the
// owner needs before it opens a disk stream. It also persists whatever must be durable before the
// first write, so that no guest write has to wait for that.
func (r *Replica) PrepareDiskHandshake() (mirror.ReplicaInfo, error) {
	if r.receiver == nil {
		return mirror.ReplicaInfo{}, nil
	}
	return r.receiver.PrepareForStream()
}

// WaitForWrites returns once every write that the ledger has recorded has reached its image.
func (r *Replica) WaitForWrites() {
	for _, disk := range r.disks {
		disk.WaitForWrite()
	}
}

// MarkDisksConsistent durably records that the disks hold the guest's consistent state as of the
// given time. Use it when the disks on which this host ran the guest become the replica, before the
// new owner has written to them.
func (r *Replica) MarkDisksConsistent(asOf time.Time) error {
	if r.receiver == nil {
		return nil
	}
	if err := r.receiver.Sync(); err != nil {
		return err
	}
	return r.identity.SetConsistent(asOf)
}

// DiskConsistency describes the contents of the replica's disks. It returns the zero value for a
// guest without disks.
func (r *Replica) DiskConsistency() mirror.ReplicaConsistency {
	if r.receiver == nil {
		return mirror.ReplicaConsistency{}
	}
	return r.receiver.Consistency()
}

// AreDisksSynced reports whether all writes to the disks are durable.
func (r *Replica) AreDisksSynced() bool { return r.receiver == nil || r.receiver.IsSynced() }

// SyncDisks makes all writes to the disks durable.
func (r *Replica) SyncDisks() error {
	if r.receiver == nil {
		return nil
	}
	return r.receiver.Sync()
}

// WaitUntilClean waits until all disk streams have ended, and the disks are durable and marked clean.
func (r *Replica) WaitUntilClean(ctx context.Context) error {
	if r.receiver == nil {
		return nil
	}
	return r.receiver.WaitForSessions(ctx)
}

// Status returns the state of the replica's checkpoint.
func (r *Replica) Status(ctx context.Context) (replica.Status, error) { return r.replica.Status(ctx) }

// HasCommittedSinceOpen reports, without blocking, whether this Replica has committed a checkpoint.
func (r *Replica) HasCommittedSinceOpen() bool { return r.replica.HasCommittedSinceOpen() }

// Promote ends replication and returns the checkpoint to resume; see replica.Replica.Promote. No
// further disk writes are applied.
func (r *Replica) Promote(ctx context.Context, newEpoch uint64) (replica.Checkpoint, error) {
	checkpoint, err := r.replica.Promote(ctx, newEpoch)
	if err == nil && r.receiver != nil {
		r.receiver.Stop()
	}
	return checkpoint, err
}

// RevertToPreviousCheckpoint abandons the last checkpoint in favour of the previous checkpoint; see
// replica.Replica.RevertToPreviousCheckpoint.
func (r *Replica) RevertToPreviousCheckpoint(ctx context.Context) error {
	return r.replica.RevertToPreviousCheckpoint(ctx)
}

// ActivatePromotedCheckpoint rolls the disks back to the promoted checkpoint and returns the path
// of the guest's RAM file. It must be called immediately before the guest runs; see
// replica.Replica.ActivatePromotedCheckpoint.
func (r *Replica) ActivatePromotedCheckpoint(ctx context.Context) (ramPath string, err error) {
	return r.replica.ActivatePromotedCheckpoint(ctx)
}

// PromoteDisks fences earlier owners and releases the disks, for a guest that will be booted
// instead of resumed. The disks keep their last write. If a resync was in progress, the disks are
// restored to their state before the resync, provided that state was preserved. Call Close and
// DiscardIdentity before the guest writes to them.
func (r *Replica) PromoteDisks(ctx context.Context, newEpoch uint64) (err error) {
	if err := r.replica.FenceOlderEpochs(ctx, newEpoch); err != nil {
		return err
	}
	if r.receiver != nil {
		r.receiver.Stop()
		if err := r.receiver.Sync(); err != nil && !errors.Is(err, undo.ErrClosed) {
			return err
		}
		if r.setBackTo, err = r.receiver.RestorePreResyncContent(); err != nil {
			return fmt.Errorf("restore the disks to their state before the resync: %w", err)
		}
	}
	return r.closeDisks()
}

// SetBackTo returns the time of the state to which PromoteDisks has restored the disks, or the zero Time.
func (r *Replica) SetBackTo() time.Time { return r.setBackTo }

// DiscardIdentity removes the identity of the closed replica in dir, whose disks become a guest's own. It needs no
// sync, like mirror.ReplicaStateFile.RotateContentIDWithoutSync.
func DiscardIdentity(dir string) error {
	if err := os.Remove(filepath.Join(dir, identityFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove the identity of a replica: %w", err)
	}
	return nil
}

// Close ends all streams and closes the files.
func (r *Replica) Close() error {
	var closeErr error
	if r.receiver != nil {
		if closeErr = r.receiver.Close(); errors.Is(closeErr, undo.ErrClosed) { // the replica was promoted
			closeErr = nil
		}
	}
	closeErr = errors.Join(closeErr, r.replica.Close())
	for _, disk := range r.disks {
		disk.Seal()
	}
	return errors.Join(closeErr, r.closeDisks())
}

func (r *Replica) closeDisks() (err error) {
	for _, disk := range r.disks {
		err = errors.Join(err, disk.Close())
	}
	return err
}

// DiscardUndoLogs removes the undo files that an image has from its time as a replica. Call it before
// the image becomes a primary disk or a new replica.
func DiscardUndoLogs(imagePath string) error { return undo.DiscardLog(imagePath) }

// replicaDisks adapts a Replica to the replica.Disks interface.
type replicaDisks Replica

// WaitForRollbackMarker also checks the images, because the checkpoint may be the last of a migration.
func (r *replicaDisks) WaitForRollbackMarker(ctx context.Context, sequence uint64) error {
	if err := r.receiver.WaitForMarker(ctx, sequence); err != nil {
		return err
	}
	return (*Replica)(r).CheckImages()
}

func (r *replicaDisks) Sync() error { return r.receiver.SyncToMarker() }

// Rollback stops the receiver first, so that a write that was received but not yet applied cannot
// land after the rollback. If nothing was written since the marker, as in a switchover, Rollback
// skips the syncs, which would add to the downtime.
func (r *replicaDisks) Rollback(sequence uint64, ready func() error) error {
	r.receiver.Stop()
	if !r.areAtMarker(sequence) {
		if err := r.syncUndoLogs(ready); err != nil {
			return err
		}
	}
	// Drop the old disk content that was preserved for an unfinished resync. It belongs to another
	// point in time and must never be restored over the checkpoint. From here on the rollback
	// completes even after a crash.
	if err := errors.Join(r.receiver.DropPreResyncContent(), r.identity.RotateContentIDWithoutSync()); err != nil {
		return err
	}
	for name, disk := range r.disks {
		if err := disk.Rollback(sequence); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
	}
	return nil
}

func (r *replicaDisks) areAtMarker(sequence uint64) bool {
	for _, disk := range r.disks {
		if !disk.IsAtRollbackMarker(sequence) {
			return false
		}
	}
	return true
}

// syncUndoLogs makes the undo logs durable and then calls ready.
func (r *replicaDisks) syncUndoLogs(ready func() error) error {
	for name, disk := range r.disks {
		if err := disk.SyncLog(); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
	}
	return ready()
}

func (r *replicaDisks) RestoreMarker(sequence uint64) {
	for _, disk := range r.disks {
		disk.RestoreRollbackMarker(sequence)
	}
}

func (r *replicaDisks) StoreMarkers() error {
	for name, disk := range r.disks {
		if err := disk.StoreRollbackMarkers(); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
	}
	return nil
}

func (r *replicaDisks) DropMarkers(before uint64) error {
	r.mergeReported = false
	for name, disk := range r.disks {
		if err := disk.DropRollbackMarkersBefore(before); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
	}
	return nil
}

// MergeRollbackMarkers removes the disk markers of abandoned checkpoints from the undo logs. It
// emits an event the first time that it removes a marker after a commit.
func (r *replicaDisks) MergeRollbackMarkers(keep, before uint64) error {
	merged := false
	var used int64
	for name, disk := range r.disks {
		marks := len(disk.RollbackMarkers())
		if err := disk.MergeRollbackMarkers(keep, before); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
		merged = merged || len(disk.RollbackMarkers()) < marks
		used += disk.LogBytes()
	}
	if merged && !r.mergeReported && r.config.OnEvent != nil {
		r.config.OnEvent("undo-folded", fmt.Sprintf("no checkpoint has been committed since number %d, although later checkpoints were started. "+
			"The undo log retains the data that the guest has overwritten since then: %d MiB now, at most the size of all its disks", keep, used>>20))
	}
	r.mergeReported = r.mergeReported || merged
	return nil
}

func (r *replicaDisks) Close() error { return (*Replica)(r).closeDisks() }

// InvalidateCheckpoints makes all checkpoints up to (epoch, sequence) unusable and frees their
// memory. It is for a guest that was stopped deliberately and must not be resumed.
func (r *Replica) InvalidateCheckpoints(ctx context.Context, epoch, sequence uint64, reason string) error {
	return r.replica.InvalidateCheckpoints(ctx, epoch, sequence, reason)
}

// NewestMarker returns the sequence number of the disks' newest rollback marker, or 0 if they have none.
func (r *Replica) NewestMarker() (sequence uint64) {
	for _, disk := range r.disks {
		if markers := disk.RollbackMarkers(); len(markers) > 0 {
			sequence = max(sequence, markers[len(markers)-1])
		}
	}
	return sequence
}

// HasWritesAfter reports whether resuming a checkpoint may undo writes. Call it after Promote, which ends them.
func (r *Replica) HasWritesAfter(sequence uint64) bool {
	for _, disk := range r.disks {
		if !disk.IsUnwrittenSince(sequence) {
			return true
		}
	}
	return false
}

// IsReceivingMigrationRounds reports, without blocking, whether the newest checkpoint that has begun to arrive is
// marked with replica.OutgoingCheckpoint.IsMigrationRound.
func (r *Replica) IsReceivingMigrationRounds() bool {
	return r.replica != nil && r.replica.IsReceivingMigrationRounds()
}

// DivergedBlockLogConfig configures the logs that save a former owner's disk blocks before a resync
// overwrites them. After a failover, those blocks may hold writes that exist nowhere else.
type DivergedBlockLogConfig struct {
	LogPath      func(disk string) string // path of the log of the disk's diverged blocks; empty if it has none
	Limit        func() int64             // size at which a log is abandoned; 0 for no limit
	OnLogFailure func(why error) error    // called if a block cannot be logged; an error fails the write, and nil ends logging
	IsExpendable func(size int64) bool    // see undo.DivergedBlockLogOptions
	// OnFirstResyncDone is called with the total size of the logs when the first resync is complete.
	OnFirstResyncDone func(bytes int64) error
}

// retain starts logging the blocks that replication overwrites in a former owner's disks. It
// returns a function to call after the first resync, which applies the logs' size limit. The
// function is nil if there are no logs to configure or that resync is already complete.
func (r *Replica) retain() (resynced func() error, err error) {
	retention := r.config.DivergedBlockLog
	if retention == nil {
		return nil, nil
	}
	for name, disk := range r.disks {
		if path := retention.LogPath(name); path != "" {
			options := undo.DivergedBlockLogOptions{
				Path: path, Limit: retention.Limit(), OnLogFailure: retention.OnLogFailure, IsExpendable: retention.IsExpendable,
			}
			if err := disk.StartDivergedBlockLog(options); err != nil {
				return nil, err
			}
		}
	}
	if retention.Limit() != 0 {
		return nil, nil
	}
	return func() error {
		var bytes int64
		for _, disk := range r.disks {
			bytes += disk.DivergedBlockLogBytes()
		}
		if err := retention.OnFirstResyncDone(bytes); err != nil {
			return err
		}
		for _, disk := range r.disks {
			disk.LimitDivergedBlockLog(retention.Limit())
		}
		return nil
	}, nil
}

// StopLoggingDivergedBlocks stops saving the blocks that replication overwrites in a former owner's
// disks. The logs are not deleted.
func (r *Replica) StopLoggingDivergedBlocks() {
	for _, disk := range r.disks {
		disk.CloseDivergedBlockLog()
	}
}
