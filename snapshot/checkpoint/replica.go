package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"time"

	"vmctl/snapshot/durable"
	"vmctl/snapshot/ledger"
	"vmctl/snapshot/mirror"
	"vmctl/snapshot/replica"
	"vmctl/snapshot/undo"
)

// Stream is a connection of one purpose (wire.Conn has it).
type Stream = replica.Stream

// DiskImage is one disk of a guest as a replica on this host: always raw.
type DiskImage struct {
	Name string
	Path string
	Size int64 // bytes
	// Was, if not 0, is the size that the image may still have: it is made larger.
	Was int64
}

// ReplicaConfig says where a guest's replica lives.
type ReplicaConfig struct {
	UUID   string
	Epoch  uint64 // of the owner; earlier ones are refused
	Dir    string // durable directory of the replica's record
	RAMDir string // tmpfs
	Disks  []DiskImage
	MaxRAM func() int64 // bytes, as the guest's spec has it at the time; nil: no bound
	Room   func() int64 // bytes that may still be taken in RAMDir; nil: it is not known
	BootID string       // of this host; empty: the kernel's
	// HoldLimit is how many bytes it may take to keep the disks' content during a
	// resync; 0: a quarter of theirs.
	HoldLimit int64
	Ledger    *ledger.Ledger   // nil: none
	Retention *Retention       // nil: none
	Silent    func() time.Time // see replicator.ReceiverOptions
	Heard     func() time.Time // the same
	// Noted, if set, is told what people should know; kind is the word for it.
	Noted func(kind, text string)
	Log   *slog.Logger

	files durable.Files // tests: watched
}

// Replica is the peer's side of one guest: its disks with their undo logs, and
// its replica. Safe for concurrent use.
type Replica struct {
	config   ReplicaConfig
	disks    map[string]*undo.Disk
	identity *mirror.Identity
	receiver *mirror.Receiver // nil: the guest has no disks
	replica  *replica.Replica
	folded   bool // since the last commit, by whom the disks are used one at a time
}

// OpenReplica opens a replica or makes an empty one.
func OpenReplica(ctx context.Context, config ReplicaConfig) (_ *Replica, err error) {
	r := &Replica{config: config, disks: map[string]*undo.Disk{}}
	defer func() {
		if err != nil {
			err = errors.Join(err, r.closeDisks())
		}
	}()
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
		fresh = fresh || disk.Fresh()
		paths = append(paths, d.Path)
	}
	rc := replica.Config{Dir: config.Dir, RAMDir: config.RAMDir, Name: config.UUID, MaxRAM: config.MaxRAM, DiskPaths: paths, Log: config.Log, Files: config.files, BootID: config.BootID,
		Room: config.Room, Noted: config.Noted}
	if len(r.disks) > 0 {
		if err := config.files.MakeDir(config.Dir); err != nil {
			return nil, fmt.Errorf("open the replica: %w", err)
		}
		if r.identity, err = mirror.OpenIdentity(config.files, filepath.Join(config.Dir, "identity"), config.BootID, paths); err != nil {
			return nil, err
		}
		if fresh {
			if err := r.identity.Renew(); err != nil {
				return nil, err
			}
		}
		resynced, err := r.retain()
		if err != nil {
			return nil, fmt.Errorf("open the replica: %w", err)
		}
		r.receiver = mirror.NewReceiver(mirror.ReceiverOptions{
			Resynced: resynced,
			Guest:    config.UUID, Epoch: config.Epoch, Disks: r.disks, Identity: r.identity, Ledger: config.Ledger, HoldLimit: config.HoldLimit, Silent: config.Silent, Heard: config.Heard, Noted: config.Noted,
		}, config.Log)
		if err := r.receiver.Recover(); err != nil {
			return nil, fmt.Errorf("open the replica: %w", err)
		}
		rc.Disks = (*replicaDisks)(r)
	}
	r.replica, err = replica.Open(ctx, rc)
	return r, err
}

// IsDamaged reports whether OpenReplica failed because of what the replica's files contain,
// so that trying again cannot help.
func IsDamaged(err error) bool {
	return errors.Is(err, undo.ErrSize) || errors.Is(err, undo.ErrDamaged) || errors.Is(err, undo.ErrMarker) || errors.Is(err, replica.ErrRecord)
}

// openDisk opens a disk, and makes it larger first if that is due. The content, and
// what is kept of older ones, are what they were: the new part is empty in all.
func openDisk(files durable.Files, d DiskImage) (*undo.Disk, error) {
	if d.Was != 0 {
		if err := undo.Grow(files, d.Path, d.Was, d.Size); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	return undo.OpenWith(files, d.Path, d.Size)
}

// ServeDisks applies the owner's disk writes until the stream ends.
func (r *Replica) ServeDisks(ctx context.Context, stream Stream) error {
	if r.receiver == nil {
		stream.Close()
		return errors.New("the guest has no disks")
	}
	return r.receiver.Serve(ctx, stream)
}

// ServeCheckpoints takes the owner's checkpoints until the stream ends.
func (r *Replica) ServeCheckpoints(ctx context.Context, stream Stream) error {
	return r.replica.Receive(ctx, stream)
}

// Expect has a file for the memory of the first checkpoint, which is about to come.
func (r *Replica) Expect(ctx context.Context) error { return r.replica.Expect(ctx) }

// Says is what the owner has to know before it opens a stream of disk writes. What
// has to be durable before one of them is made so here, where no write waits.
func (r *Replica) Says() (mirror.Peer, error) {
	if r.receiver == nil {
		return mirror.Peer{Holds: true}, nil
	}
	return r.receiver.Describe()
}

// SayWhole keeps, durably, that the disks have what the guest left in them, and when:
// for disks that were its own before, and that no owner has written to yet.
func (r *Replica) SayWhole(of time.Time) error {
	if r.receiver == nil {
		return nil
	}
	if err := r.receiver.Sync(); err != nil {
		return err
	}
	return r.identity.SayWhole(of)
}

// Content is what the replica's disks have; the zero Content for a guest without.
func (r *Replica) Content() mirror.Content {
	if r.receiver == nil {
		return mirror.Content{}
	}
	return r.receiver.Content()
}

// Status is where the replica stands.
func (r *Replica) Status(ctx context.Context) (replica.Status, error) { return r.replica.Status(ctx) }

// TakeOver ends the replica's life as one and returns what to resume; see
// replica.TakeOver. Of the disks nothing is applied any more.
func (r *Replica) TakeOver(ctx context.Context, epoch uint64) (replica.Checkpoint, error) {
	checkpoint, err := r.replica.TakeOver(ctx, epoch)
	if err == nil && r.receiver != nil {
		r.receiver.Stop()
	}
	return checkpoint, err
}

// StepBack leaves the last checkpoint for the one before; see replica.StepBack.
func (r *Replica) StepBack(ctx context.Context) error { return r.replica.StepBack(ctx) }

// Activate is to be called right before the guest runs; see replica.Activate.
func (r *Replica) Activate(ctx context.Context) (string, error) { return r.replica.Activate(ctx) }

// TakeOverDisks fences older owners and lets go of the disks, for a guest that is
// booted and not resumed: as their last write left them, or if that was in the
// middle of a resync, as they were before it, if that is still known.
func (r *Replica) TakeOverDisks(ctx context.Context, epoch uint64) error {
	if err := r.replica.Fence(ctx, epoch); err != nil {
		return err
	}
	if r.receiver != nil {
		r.receiver.Stop()
		of, err := r.receiver.Restore()
		if err != nil {
			return fmt.Errorf("set the disks back to their state before the resync: %w", err)
		}
		if !of.IsZero() && r.config.Noted != nil {
			r.config.Noted("disks-set-back", fmt.Sprintf("a resync of the disks was not complete. The disks are set back to their state before it, from %s, "+
				"%s ago. Later writes are missing", of.UTC().Format(time.RFC3339), time.Since(of).Round(time.Second)))
		}
		if err := r.identity.Forget(); err != nil {
			return err
		}
	}
	return r.closeDisks()
}

// Close ends all streams and lets go of the files.
func (r *Replica) Close() error {
	var failed error
	if r.receiver != nil {
		if failed = r.receiver.Close(); errors.Is(failed, undo.ErrClosed) { // taken over
			failed = nil
		}
	}
	return errors.Join(failed, r.replica.Close(), r.closeDisks())
}

func (r *Replica) closeDisks() (err error) {
	for _, disk := range r.disks {
		err = errors.Join(err, disk.Close())
	}
	return err
}

// DiscardUndo removes what an earlier life as a replica left beside an image
// that is about to be a guest's own disk, or a replica from scratch.
func DiscardUndo(path string) error { return undo.Discard(path) }

// replicaDisks is a Replica as replica.Disks.
type replicaDisks Replica

func (r *replicaDisks) WaitMark(ctx context.Context, sequence uint64) error {
	return r.receiver.WaitMark(ctx, sequence)
}

func (r *replicaDisks) Sync() error { return r.receiver.Sync() }

// Rollback refuses the owner's frames first: one that was received and not yet
// applied must not land behind the rollback. Where nothing was written since the mark, as in
// a handover, nothing has to be durable first: the guest waits for it.
func (r *replicaDisks) Rollback(sequence uint64, ready func() error) error {
	r.receiver.Stop()
	if !r.areAt(sequence) {
		if err := r.logged(ready); err != nil {
			return err
		}
	}
	// What is held is of another moment: it must not come back over this one, which
	// from here on is reached whatever happens.
	if err := errors.Join(r.receiver.LetGo(), r.identity.Forget()); err != nil {
		return err
	}
	for name, disk := range r.disks {
		if err := disk.Rollback(sequence); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
	}
	return nil
}

func (r *replicaDisks) areAt(sequence uint64) bool {
	for _, disk := range r.disks {
		if !disk.IsAt(sequence) {
			return false
		}
	}
	return true
}

// logged makes durable what the disks are brought back with, and calls ready.
func (r *replicaDisks) logged(ready func() error) error {
	for name, disk := range r.disks {
		if err := disk.SyncLog(); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
	}
	return ready()
}

func (r *replicaDisks) Drop(before uint64) error {
	r.folded = false
	for name, disk := range r.disks {
		if err := disk.Drop(before); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
	}
	return nil
}

// Fold notes the first time that it shortens anything after a commit.
func (r *replicaDisks) Fold(keep, before uint64) error {
	shorter := false
	var used int64
	for name, disk := range r.disks {
		marks := len(disk.Marks())
		if err := disk.Fold(keep, before); err != nil {
			return fmt.Errorf("disk %s: %w", name, err)
		}
		shorter = shorter || len(disk.Marks()) < marks
		used += disk.Used()
	}
	if shorter && !r.folded && r.config.Noted != nil {
		r.config.Noted("undo-folded", fmt.Sprintf("no checkpoint was completed since number %d, although others were begun. "+
			"The data that the guest has overwritten since then is kept: %d MiB now, at most the size of all its disks", keep, used>>20))
	}
	r.folded = r.folded || shorter
	return nil
}

func (r *replicaDisks) Close() error { return (*Replica)(r).closeDisks() }
