package replication

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// reconcile opens the replica with the disks that the owner requests, whatever state the local
// files are in. The caller must hold s.replicaMu.
//
// A replica from the current ownership epoch is reused, with its checkpoint and undo logs, if its
// disks are the same or have only grown. Any other replica is rebuilt, and so is a damaged one.
// That is safe because the owner marks the replica outdated before it opens a stream. A request
// that only enlarges the disks (Grow) comes without that mark, so it never causes a rebuild.
func (s *Secondary) reconcile(ctx context.Context, request records.OpenReplicaRequest) (replica *checkpoint.Replica, err error) {
	damage := s.examineLocked(ctx)
	switch local := s.guest.State().LocalState(); {
	case damage != nil && request.Grow:
		return nil, refuse(model.Conflict, "the replica is damaged: %v", damage)
	case damage != nil:
		return s.rebuildDamaged(ctx, request)
	case (local.Seat != request.Seat || local.Seed) && request.Grow:
		return nil, refuse(model.Conflict, "this node has no replica yet")
	case local.Seat != request.Seat && local.HasDisks(): // the owner's ledger has tracked another node's copy meanwhile
		s.closeLocked()
		if err := s.guest.Ledger().Invalidate("the replica was on another node meanwhile"); err != nil {
			return nil, err
		}
		return s.rebuild(ctx, request)
	case local.Seed != request.Seed: // a rebuild keeps the images and their ledger
		return s.rebuild(ctx, request)
	case len(s.detachedUserFiles(request)) > 0 && !request.Grow:
		return s.rebuild(ctx, request)
	case local.Prepared == request.Epoch && slices.Equal(local.Disks, request.Disks):
		replica, err = s.rejoin(ctx, local, request)
	case isGrowth(local, request):
		replica, err = s.grow(ctx, local, request)
	case request.Grow:
		return nil, refuse(model.Conflict, "this node has no replica of that epoch")
	default:
		return s.rebuild(ctx, request)
	}
	if request.Grow || !checkpoint.IsReplicaDamaged(err) {
		return replica, err
	}
	return s.rebuildDamaged(ctx, request)
}

// beginImageChanges closes the replica, and tells the ledger that vmctl is about to change its images.
func (s *Secondary) beginImageChanges() error {
	s.closeLocked()
	_, err := s.guest.Ledger().BeginReplicaWrites()
	return err
}

// rejoin opens a replica that already has the requested disks.
func (s *Secondary) rejoin(ctx context.Context, local records.LocalState, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	if local.BootID != s.guest.Boot.ID() && !request.Grow {
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.BootID = s.guest.Boot.ID() }); err != nil {
			return nil, err
		}
	}
	return s.openLocked(ctx)
}

// rebuild creates a replica with a new ID and no checkpoint. Existing images keep their content and
// their ledger, which tells the owner what to compare. Each step looks at the files themselves
// instead of trusting the stored state, so an interrupted rebuild can be repeated.
func (s *Secondary) rebuild(ctx context.Context, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	pooled, err := s.imagesInPools(ctx, request)
	if err != nil {
		return nil, err
	}
	if err := s.guest.RecoverFromDiskFailure(ctx); err != nil {
		return nil, err
	}
	if err := s.beginImageChanges(); err != nil {
		return nil, err
	}
	// Delete the leftovers of a disk relocation, so that they are not mistaken for a disk later.
	if err := s.guest.DeleteUnusedDiskFiles(); err != nil {
		return nil, err
	}
	if err := s.rescueBeforeRemoval(request.Disks); err != nil {
		return nil, err
	}
	if err := s.releaseDetached(request); err != nil {
		return nil, err
	}
	if err := s.releaseLost(); err != nil {
		return nil, err
	}
	local := s.guest.State().LocalState()
	left := s.reusableSwitchoverPoint(local, request)
	isReusedWhole := left != nil || s.areLeftDisksSuperseded(local, request)
	retained, reused := local.Retained, []records.DiskSize(nil)
	if local.Epoch != 0 && !isReusedWhole {
		if retained, reused = nil, s.reusableDisks(local, request); len(reused) > 0 {
			retained = &records.DivergedBlockLog{Epoch: local.Epoch}
		}
	}
	if err := s.distrustUserFiles(local, reused); err != nil {
		return nil, err
	}
	files, err := s.replicaUserFiles(local, request, reused)
	if err != nil {
		return nil, err
	}
	if err := s.clearForReplica(local, request, isReusedWhole, reused); err != nil {
		return nil, err
	}
	moved := local.Relocated
	if local.Epoch != 0 && !isReusedWhole {
		inPlace := slices.DeleteFunc(slices.Clone(moved), func(d records.RelocatedDisk) bool { return !hasDisk(reused, d.Name) })
		moved = append(inPlace, s.newImagesNextTo(notReused(local.Relocated, reused))...)
	} else if err := s.dropUnwanted(local, request.Disks, isReusedWhole); err != nil {
		return nil, err
	}
	moved = s.nonDefaultImages(append(s.withUserFiles(moved, local, files), pooled...), request.Disks)
	err = s.guest.UpdateLocalState(func(p *records.LocalState) {
		*p = records.LocalState{
			Replica: true, Seat: request.Seat, Seed: request.Seed, Prepared: request.Epoch, Disks: request.Disks, SwitchedOver: left,
			SwitchedOverAt: local.SwitchedOverAt, BootID: s.guest.Boot.ID(), Relocated: moved, UserFiles: files, Retained: retained,
			Alteration: cmp.Or(request.Alteration, local.Alteration),
		}
	})
	if err == nil {
		err = s.createUserFiles(local.Epoch)
	}
	if err != nil {
		return nil, err
	}
	for _, d := range request.Disks {
		if err := resizeImage(ctx, s.replicaImage(d.Name), d.Size); err != nil {
			return nil, err
		}
	}
	s.setDamage(nil)
	return s.openLocked(ctx)
}

func hasDisk(disks []records.DiskSize, name string) bool {
	return slices.ContainsFunc(disks, func(d records.DiskSize) bool { return d.Name == name })
}

// dropUnwanted deletes this node's copies of disks that the guest no longer has. The owner had all
// their data when it removed them. switchedOver is set if the files are this node's own disks from
// before a switchover, which may have any format.
func (s *Secondary) dropUnwanted(local records.LocalState, wanted []records.DiskSize, switchedOver bool) error {
	if local.Prepared == 0 && !switchedOver {
		return nil
	}
	needed := map[string]bool{}
	for _, d := range wanted {
		needed[s.replicaDisk(d.Name)] = true
	}
	if switchedOver { // these files were the guest's own disks, so keep every disk that the spec still lists
		for _, d := range s.guest.Spec().Disks {
			needed[s.guest.DiskFile(d).Path] = true
		}
	}
	var paths []string
	for _, d := range local.Relocated {
		paths = append(paths, d.Path)
	}
	entries, err := os.ReadDir(s.guest.Layout.DisksDir())
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("look for the replica's copies of removed disks: %w", err)
	}
	for _, entry := range entries {
		if ext := filepath.Ext(entry.Name()); entry.Type().IsRegular() && (ext == "."+specs.FormatRaw || switchedOver && ext == "."+specs.FormatQcow2) {
			paths = append(paths, filepath.Join(s.guest.Layout.DisksDir(), entry.Name()))
		}
	}
	for _, path := range paths {
		if needed[path] {
			continue
		}
		if err := s.guest.DeleteDiskFile(path); err != nil {
			return err
		}
	}
	return nil
}

// nonDefaultImages returns the replica's image file for each wanted disk that cannot use its
// default path. A replica must be raw, so a relocated disk in another format gets a new raw file.
func (s *Secondary) nonDefaultImages(moved []records.RelocatedDisk, wanted []records.DiskSize) (images []records.RelocatedDisk) {
	for _, d := range moved {
		switch {
		case !hasDisk(wanted, d.Name):
		case d.Format == specs.FormatRaw:
			images = append(images, d)
		default:
			images = append(images, s.newImagesNextTo([]records.RelocatedDisk{d})...)
		}
	}
	for _, d := range wanted {
		// Another disk may occupy this disk's default path. For example, a restore may have put the
		// disk "data" into data-2.raw, the default path of "data-2".
		path := s.guest.Layout.DiskFile(specs.Disk{Name: d.Name}, true).Path
		placed := slices.ContainsFunc(images, func(m records.RelocatedDisk) bool { return m.Name == d.Name })
		if !placed && slices.ContainsFunc(images, func(m records.RelocatedDisk) bool { return m.Path == path }) {
			free := vm.UnusedDiskPath(filepath.Dir(path), d.Name+".replica", specs.FormatRaw)
			images = append(images, records.RelocatedDisk{Name: d.Name, Path: free, Format: specs.FormatRaw})
		}
	}
	return images
}

// resizeImage sets an existing image of the replica to the size of the owner's disk. That disk may
// have grown, or may have been restored from a snapshot taken when it was smaller.
func resizeImage(ctx context.Context, path string, size int64) error {
	if disk.IsThinVolume(path) {
		return disk.FitThinVolume(ctx, path, size)
	}
	info, err := os.Lstat(path)
	if errors.Is(err, os.ErrNotExist) || err == nil && (!info.Mode().IsRegular() || info.Size() == size) {
		return nil
	}
	if err == nil {
		err = os.Truncate(path, size)
	}
	if err != nil {
		return fmt.Errorf("resize the replica's disk to match the owner's: %w", err)
	}
	return nil
}

// A user may delete or replace a file while the guest is on another node, not knowing that
// the file is the replica. Writes would then go to a file that no failover can open.

// recordOpenedImages remembers which files the replica has opened. The inodes of path= files are
// also stored durably, so that a file replaced while no agent runs is not overwritten. The caller
// must hold s.replicaMu.
func (s *Secondary) recordOpenedImages(local records.LocalState) error {
	s.opened = map[string]os.FileInfo{}
	for _, d := range local.Disks {
		path := s.replicaDisk(d.Name)
		if info, err := os.Stat(path); err == nil {
			s.opened[path] = info
		}
	}
	inodes := map[string]string{}
	for _, f := range local.UserFiles {
		if inode := disk.FileID(f.Path); inode != "" && !f.Outdated {
			inodes[f.Path] = inode
		}
	}
	if maps.Equal(inodes, local.Inodes) {
		return nil
	}
	return s.guest.UpdateLocalState(func(p *records.LocalState) { p.Inodes = inodes })
}

// lostImages returns the paths of the images that were deleted or replaced after the replica opened
// them. The caller must hold s.replicaMu.
func (s *Secondary) lostImages() (lost []string) {
	local := s.guest.State().LocalState()
	if local.Prepared == 0 {
		return nil
	}
	for path, was := range s.opened {
		if now, err := statImage(path); errors.Is(err, os.ErrNotExist) || err == nil && !os.SameFile(was, now) {
			lost = append(lost, path)
		}
	}
	for path, was := range local.Inodes {
		if _, err := statImage(path); errors.Is(err, disk.ErrNoAnswer) {
			continue
		}
		if now := disk.FileID(path); now != was && disk.BirthID(path) != was && (now != "" || disk.IsMissing(path)) {
			lost = append(lost, path)
		}
	}
	for _, d := range local.Relocated {
		if disk.IsThinVolume(d.Path) && disk.IsMissing(d.Path) { // unlike a file, opening it would not create it
			lost = append(lost, d.Path)
		}
	}
	slices.Sort(lost)
	return slices.Compact(lost)
}

// releaseLost prepares the rebuild of a replica whose image file was deleted or replaced. The
// rebuild creates a deleted file again. If the user has replaced a file that they supplied (path=),
// releaseLost clears the file's Fingerprint, which keeps the new file from being overwritten.
func (s *Secondary) releaseLost() error {
	if lost := s.lostImages(); len(lost) > 0 {
		s.closeLocked()
		err := s.RemoveReplica()
		if !s.guest.State().LocalState().Retained.AwaitsAlteration() { // the other disks still need their logs
			err = errors.Join(err, s.Diverged.endRetention(lost[0]+" was deleted or replaced"))
		}
		for _, path := range lost {
			err = errors.Join(err, checkpoint.DiscardUndoLogs(path))
		}
		for _, f := range s.guest.State().LocalState().UserFiles {
			if slices.Contains(lost, f.Path) {
				err = errors.Join(err, s.discardUserFileUndo(f))
			}
		}
		if err != nil {
			return err
		}
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) {
			p.Prepared, p.Disks, p.DisksBeforeGrowth, p.SwitchedOver, p.UserFiles = 0, nil, nil, nil, slices.Clone(p.UserFiles)
			for i, f := range p.UserFiles {
				if slices.Contains(lost, f.Path) {
					p.UserFiles[i].Outdated, p.UserFiles[i].Fingerprint = true, ""
				}
			}
		}); err != nil {
			return err
		}
	}
	s.opened = nil // the rebuild may create new files at these paths, which must not count as replaced
	return nil
}

// clearForReplica makes room for a new replica. It deletes the old replica's state. If the guest
// last ran on this node, it also sets the disks aside as diverged, because they may hold writes
// that exist nowhere else. The disks listed in reused stay in place and become the replica. After a
// planned switchover (switchedOver), all disks do.
func (s *Secondary) clearForReplica(local records.LocalState, request records.OpenReplicaRequest, switchedOver bool, reused []records.DiskSize) error {
	s.closeLocked()
	if err := s.RemoveReplica(); err != nil {
		return err
	}
	for _, d := range request.Disks {
		if err := checkpoint.DiscardUndoLogs(s.undoBase(d.Name)); err != nil {
			return err
		}
	}
	if local.Epoch == 0 || switchedOver {
		return nil
	}
	disks, dir := s.guest.Layout.DisksDir(), s.divergedDir(local.Epoch)
	spec := s.guest.Spec()
	mayHaveNoFiles := spec.HasSharedDisks() || len(spec.Disks) == 0 // shared disks do not diverge
	if entries, _ := os.ReadDir(disks); len(entries)+len(local.Relocated)+len(reused) == 0 && mayHaveNoFiles {
		return nil
	}
	if _, err := os.Stat(disks); errors.Is(err, os.ErrNotExist) && len(reused) == 0 {
		if disk.IsMissing(dir) {
			return nil
		}
		return disk.SyncDirectory(s.guest.Layout.State) // an interrupted attempt may have renamed the directory without syncing
	}
	if err := errors.Join(os.MkdirAll(disks, 0o700), s.linkRelocated(notReused(local.Relocated, reused))); err != nil {
		return fmt.Errorf("keep the former owner's disks: %w", err)
	}
	var err error
	isSuperseded := false
	if s.guest.FailoverKeptAllWrites(local.Epoch) {
		switch marker := filepath.Join(disks, inSyncMarker); {
		case request.Alteration != 0 || s.missedAlteration() != 0 || s.guest.Ledger().MayHaveWantedEdit():
			err = markOwnerAltered(disks)
		case s.guest.HasNextOwnerAllWrites(local.Epoch) && len(local.UserFiles) == 0 && !s.mayHaveInternalSnapshots():
			isSuperseded = true
			err = os.WriteFile(marker, []byte(supersededText), 0o600)
		default:
			err = os.WriteFile(marker, nil, 0o600)
		}
		if err != nil {
			return fmt.Errorf("keep the former owner's disks: %w", err)
		}
	}
	if len(reused) == 0 && disk.IsMissing(dir) {
		err = disk.DurableRenameNoReplace(disks, dir)
	} else {
		err = s.Diverged.preserveInPlace(dir, reused)
	}
	s.Diverged.noteAddition()
	if err != nil {
		return fmt.Errorf("keep the former owner's disks: %w", err)
	}
	s.reportKept(local.Epoch, isSuperseded, len(reused) > 0)
	s.host.Peers.TriggerSync() // the partner lists diverged disks too
	return nil
}

// reportKept records that the disks of an epoch were set aside. It warns only if they may have writes that exist nowhere else.
func (s *Secondary) reportKept(epoch uint64, isSuperseded, hasOnlyDifferences bool) {
	name := s.guest.Name()
	severity, reason := events.Warning, "they may contain writes that the new owner never received"
	if isSuperseded {
		severity, reason = events.Info, "the new owner has all their writes, and they are a second copy until the replica is complete"
	}

	text := fmt.Sprintf("retained the diverged disks of %s, epoch %d, in %s: %s", name, epoch, s.divergedDir(epoch), reason)
	if hasOnlyDifferences {
		text += fmt.Sprintf(". Only the blocks that differ from the replica are retained: "+
			"`vmctl vm diverged %s --export %d` on this node gives whole images", name, epoch)
	}
	s.host.Journal.Record(severity, "disks-kept", name, text)
}

// mayHaveInternalSnapshots reports whether a qcow2 image of the guest may hold more than the disk's content.
func (s *Secondary) mayHaveInternalSnapshots() bool {
	ctx, cancel := context.WithTimeout(context.Background(), storageProbeTimeout)
	defer cancel()
	return slices.ContainsFunc(s.guest.Spec().LocalDisks(), func(d specs.Disk) bool {
		if s.guest.DiskFile(d).Format != specs.FormatQcow2 {
			return false
		}
		info, err := s.host.Runner.InspectDisk(ctx, s.guest, d)
		return err != nil || info.HasSnapshots
	})
}

func notReused(moved []records.RelocatedDisk, reused []records.DiskSize) []records.RelocatedDisk {
	return slices.DeleteFunc(slices.Clone(moved), func(d records.RelocatedDisk) bool { return hasDisk(reused, d.Name) })
}

// prepare opens the replica for the owner's epoch. It refuses the request unless from owns the
// guest in that epoch.
func (s *Secondary) prepare(ctx context.Context, from ha.NodeID, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	wait, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	// The heartbeat that announces the new epoch may arrive slightly after the request.
	if err := s.guest.Await(wait, func(s *state.State) bool {
		return s.Owner() == from && s.Epoch() >= request.Epoch && s.Seat() >= request.Seat && !s.IsUnseated()
	}); err != nil {
		return nil, refuse(model.Conflict, "this node does not know %s as the owner at epoch %d", from, request.Epoch)
	}
	if err := s.awaitSpec(wait, request); err != nil {
		return nil, err
	}
	if request.InSync && request.Spec != nil { // a failover must not look for the image of a removed disk
		if err := s.awaitRevision(ctx, *request.Spec); err != nil {
			return nil, err
		}
	}
	if request.InSync {
		s.awaitEndOfSwitchover(wait)
	}
	s.Shared.recallDelegations(ctx)
	s.replicaMu.Lock()
	defer s.replicaMu.Unlock()
	now := s.guest.State()
	switch {
	case now.Epoch() != request.Epoch:
		return nil, refuse(model.Conflict, "epoch %d is over; the current epoch is %d", request.Epoch, now.Epoch())
	case now.Seat() != request.Seat || now.IsUnseated():
		return nil, refuse(model.Conflict, "the guest has changed its pair since")
	case now.IsRunning():
		return nil, refuse(model.Conflict, "the process of the former owner still runs")
	case s.unmountedDisk() != "":
		return nil, refuse(model.Conflict, "%s", s.unmountedDisk())
	}
	if err := s.checkStaysEncrypted(ctx, request); err != nil {
		return nil, err
	}
	if err := s.revokeAcceptedDamage(); err != nil {
		return nil, err
	}
	if err := s.convertLeftDisks(ctx, request); err != nil {
		return nil, err
	}
	if err := s.retainBeforeAlteration(request); err != nil {
		return nil, err
	}
	s.retainAfterCrash(request)
	if !request.InSync {
		return s.reconcileWithSecrets(ctx, string(from), request)
	}
	if damage := s.examineLocked(ctx); damage != nil {
		return nil, refuse(model.Conflict, "the replica is damaged: %v", damage)
	}
	return s.reconcileInSync(ctx, request)
}
