package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/google/uuid"

	"vmctl/node/model"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/ledger"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/store/durable"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// imagesInPools returns new files in pools for the requested disks that this node has never had. Every
// other disk stays where it is or was.
func (s *Secondary) imagesInPools(ctx context.Context, request records.OpenReplicaRequest) (images []records.RelocatedDisk, err error) {
	local := s.guest.State().LocalState()
	for _, d := range request.Disks {
		_, isUserFile := local.UserSuppliedDiskFile(d.Name)
		ownFile := filepath.Join(s.guest.Layout.DisksDir(), d.Name)
		hasLocation := isUserFile || hasImage(local.Relocated, d.Name) || hasImage(local.FormerLocations, d.Name)
		if hasLocation || !disk.IsMissing(ownFile+"."+specs.FormatRaw) || !disk.IsMissing(ownFile+"."+specs.FormatQcow2) {
			continue
		}
		dir, err := s.host.Pools.ReplicaDir(ctx, request.Pools[d.Name])
		if err != nil {
			return nil, refuse(model.Conflict, "%v", err)
		}
		if dir != "" {
			file := pool.NewFile(dir, s.guest.Spec(), d.Name, specs.FormatRaw)
			images = append(images, records.RelocatedDisk{Name: d.Name, Path: file.Path, Format: specs.FormatRaw})
		}
	}
	return images, nil
}

func hasImage(images []records.RelocatedDisk, name string) bool {
	return slices.ContainsFunc(images, func(d records.RelocatedDisk) bool { return d.Name == name })
}

const (
	// finalPassBytes is how much may be left to copy when the replica is closed for its move.
	finalPassBytes = 64 << 20
	maxCopyPasses  = 8
)

// RelocateImage moves the replica of a disk to a new file. The replica stays in sync while it is copied
// in passes, each of which copies what the ledger has seen written during the pass before. Only for the
// last pass is it closed, which costs a new first checkpoint. onReady asks the owner for reconfigSlot.HoldForReplicaMove.
// If anything fails, the replica stays where it was.
func (s *Secondary) RelocateImage(ctx context.Context, diskName, to string, progress func(done, total int64), onReady func()) (err error) {
	now := s.guest.State()
	rep, local := now.Replica(), now.LocalState()
	i := slices.IndexFunc(local.Disks, func(d records.DiskSize) bool { return d.Name == diskName })
	if _, isUserFile := local.UserSuppliedDiskFile(diskName); isUserFile {
		return errors.New("its replica belongs to the file that was given with path=")
	}
	if rep == nil || i < 0 || !rep.DiskConsistency().Consistent {
		return errors.New("its replica is not in sync")
	}
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Unused = append(slices.Clone(p.Unused), to) }); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.guest.DeleteUnusedDiskFiles()) }()
	if err := (disk.QEMUImg{}).Create(ctx, disk.CreateOptions{Path: to, Format: specs.FormatRaw, Size: local.Disks[i].Size}); err != nil {
		return err
	}
	target, err := os.OpenFile(to, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer target.Close()
	durable.BypassNFSCache(target)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer task.Start(ctx, func(ctx context.Context) {
		if s.guest.Await(ctx, func(now *state.State) bool { return checkStillReplica(*now) != nil }) == nil {
			cancel(errNoLongerReplica)
		}
	})()
	move := imageMove{replica: rep, ledger: s.guest.Ledger(), disk: local.Disks[i], from: s.replicaDisk(diskName), target: target}
	defer func() { move.ledger.UntrackChangesSinceSnapshot(move.pass) }()
	if err := move.copyWhileOpen(ctx, progress); err != nil {
		return err
	}
	onReady()
	for until := time.Now().Add(prepareTimeout); rep.DiskConsistency().Replicating && time.Now().Before(until) && ctx.Err() == nil; {
		wait.Sleep(ctx, gatePollInterval) // if the owner does not end its stream, the switch does, and outdates the replica
	}
	return s.switchImage(ctx, &move)
}

var errNoLongerReplica = errors.New("the guest was migrated, failed over or removed meanwhile")

func checkStillReplica(now state.State) error {
	if now.IsOwner() || now.Removed() {
		return errNoLongerReplica
	}
	return nil
}

// switchImage closes the replica, completes the copy and opens the replica with the new file.
func (s *Secondary) switchImage(ctx context.Context, move *imageMove) error {
	rep := move.replica
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	if now := s.guest.State(); checkStillReplica(now) != nil || now.Replica() != rep || !rep.DiskConsistency().Consistent {
		return errors.New("the replica was rebuilt, resynced or promoted meanwhile")
	}
	err := s.beginImageChanges()
	if err == nil {
		_, err = move.copyChanges(ctx)
	}
	if err == nil {
		err = errors.Join(move.target.Sync(), disk.SyncDirectory(filepath.Dir(move.target.Name())))
	}
	if err == nil {
		err = cmp.Or(move.ledger.AnnounceImageMove(move.disk.Name, move.target.Name()), checkStillReplica(s.guest.State()))
	}
	if err == nil { // the checkpoint needs the old file's undo log, so it goes first
		err = s.RemoveReplica()
	}
	if err == nil {
		err = s.guest.UpdateLocalState(func(p *records.LocalState) {
			file := vm.DiskFile{Path: move.target.Name(), Format: specs.FormatRaw}
			if file == s.guest.Layout.DiskFile(specs.Disk{Name: move.disk.Name}, true) {
				file = vm.DiskFile{}
			}
			p.SetDiskFile(move.disk.Name, file)
			p.Unused = append(slices.Clone(p.Unused), move.from)
		})
	}
	switched := err == nil
	if switched {
		s.opened = nil
		err = move.ledger.UpdateImageFingerprint(move.disk.Name)
		for _, d := range s.guest.State().LocalState().Disks {
			err = errors.Join(err, checkpoint.DiscardUndoLogs(s.undoBase(d.Name)))
		}
	}
	reopened, openErr := s.openLocked(context.WithoutCancel(ctx))
	if openErr == nil && switched {
		openErr = reopened.MarkDisksConsistent(time.Now())
	}
	s.host.Peers.TriggerSync()
	return errors.Join(err, openErr)
}

// imageMove copies a replica's image while replication writes to it.
type imageMove struct {
	replica *checkpoint.Replica
	ledger  *ledger.Ledger
	disk    records.DiskSize
	from    string
	target  *os.File
	pass    string // the ID under which the ledger tracks the writes since the last pass began
}

// beginPass starts to track writes anew, and returns the ID of the previous pass.
func (m *imageMove) beginPass() (previous string) {
	previous, m.pass = m.pass, "move-"+uuid.NewString()
	m.ledger.TrackChangesSinceSnapshot(m.pass, []string{m.disk.Name})
	m.replica.WaitForWrites() // the ledger records a write before it reaches the image
	return previous
}

func (m *imageMove) copyWhileOpen(ctx context.Context, progress func(done, total int64)) error {
	m.beginPass()
	if err := errors.Join(disk.CopySparse(ctx, m.from, m.target, m.disk.Size, progress), m.target.Sync()); err != nil {
		return err
	}
	for range maxCopyPasses {
		copied, err := m.copyChanges(ctx)
		if err = errors.Join(err, m.target.Sync()); err != nil || copied <= finalPassBytes {
			return err
		}
	}
	return nil
}

// copyChanges copies what was written since the previous pass began, and returns its size.
func (m *imageMove) copyChanges(ctx context.Context) (copied int64, err error) {
	previous := m.beginPass()
	defer m.ledger.UntrackChangesSinceSnapshot(previous)
	changed, known := m.ledger.ChangedSinceSnapshot(previous, m.disk.Name)
	if !known {
		return 0, errors.New("the writes during the copy are unknown, because the replica is being resynced")
	}
	source, err := os.Open(m.from)
	if err != nil {
		return 0, err
	}
	defer source.Close()
	for span := range changed.ByteRanges(m.disk.Size) {
		n, err := io.Copy(io.NewOffsetWriter(m.target, span.Start), io.NewSectionReader(source, span.Start, span.End-span.Start))
		if copied += n; err != nil || ctx.Err() != nil {
			return copied, fmt.Errorf("copy to %s: %w", m.target.Name(), errors.Join(err, context.Cause(ctx)))
		}
	}
	return copied, nil
}
