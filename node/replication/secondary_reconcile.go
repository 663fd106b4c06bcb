package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"vmctl/node/events"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// reconcile opens the replica with the disks that the owner requests, whatever state the local
// files are in. The caller must hold s.replicaMu.
//
// A replica from the current ownership epoch is reused, with its checkpoint and undo logs, if its
// disks are the same or have only grown. Any other replica is rebuilt, and so is a damaged one.
// That is safe because the owner marks the replica outdated before it opens a stream. A request
// that only enlarges the disks (Grow) comes without that mark, so it never causes a rebuild.
func (s *Secondary) reconcile(ctx context.Context, request records.OpenReplicaRequest) (replica *checkpoint.Replica, err error) {
	switch place := s.guest.State().LocalState(); {
	case (place.Seat != request.Seat || place.Seed) && request.Grow:
		return nil, refuse(model.Conflict, "this node has no replica yet")
	case place.Seat != request.Seat && place.HasDisks(): // the owner's ledger has tracked another node's copy meanwhile
		s.closeLocked()
		if err := s.guest.Ledger().Invalidate("the replica was on another node meanwhile"); err != nil {
			return nil, err
		}
		return s.rebuild(ctx, request)
	case place.Seed != request.Seed: // a rebuild keeps the images and their ledger
		return s.rebuild(ctx, request)
	case request.Grow && len(s.lostImages()) > 0:
		return nil, refuse(model.Conflict, "a file of the replica was deleted or replaced")
	case len(s.detachedUserFiles(request))+len(s.lostImages()) > 0 && !request.Grow:
		return s.rebuild(ctx, request)
	case place.Prepared == request.Epoch && slices.Equal(place.Disks, request.Disks):
		replica, err = s.rejoin(ctx, place, request)
	case isGrowth(place, request):
		replica, err = s.grow(ctx, place, request)
	case request.Grow:
		return nil, refuse(model.Conflict, "this node has no replica of that epoch")
	default:
		return s.rebuild(ctx, request)
	}
	if request.Grow || !checkpoint.IsReplicaDamaged(err) {
		return replica, err
	}
	s.warn("replica-rebuilt", fmt.Sprintf("rebuilding the replica of %s, because it cannot be opened: %s", s.guest.Name(), events.JoinLines(err.Error())))
	if err := s.guest.Ledger().Invalidate("the replica was damaged"); err != nil {
		return nil, err
	}
	return s.rebuild(ctx, request)
}

// unseal closes the replica, and tells the ledger that vmctl is about to change its images.
func (s *Secondary) unseal() error {
	s.closeLocked()
	_, err := s.guest.Ledger().BeginReplicaWrites()
	return err
}

// rejoin opens a replica that already has the requested disks.
func (s *Secondary) rejoin(ctx context.Context, place records.LocalState, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	if place.BootID != vm.HostBootID() && !request.Grow {
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.BootID = vm.HostBootID() }); err != nil {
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
	if err := s.unseal(); err != nil {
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
	place := s.guest.State().LocalState()
	left := s.switchoverMoment(place, request)
	retained, reused := place.Retained, []records.DiskSize(nil)
	if place.Epoch != 0 && left == nil {
		if retained, reused = nil, s.reusableDisks(place, request); len(reused) > 0 {
			retained = &records.DivergedBlockLog{Epoch: place.Epoch}
		}
	}
	if err := s.distrustUserFiles(place, reused); err != nil {
		return nil, err
	}
	files, err := s.replicaUserFiles(place, request, reused)
	if err != nil {
		return nil, err
	}
	if err := s.clearForReplica(place, request, left != nil, reused); err != nil {
		return nil, err
	}
	moved := place.Relocated
	if place.Epoch != 0 && left == nil {
		inPlace := slices.DeleteFunc(slices.Clone(moved), func(d records.RelocatedDisk) bool { return !hasDisk(reused, d.Name) })
		moved = append(inPlace, s.newImagesNextTo(notReused(place.Relocated, reused))...)
	} else if err := s.dropUnwanted(place, request.Disks, left != nil); err != nil {
		return nil, err
	}
	moved = s.nonDefaultImages(append(s.withUserFiles(moved, place, files), pooled...), request.Disks)
	err = s.guest.UpdateLocalState(func(p *records.LocalState) {
		*p = records.LocalState{Replica: true, Seat: request.Seat, Seed: request.Seed, Prepared: request.Epoch, Disks: request.Disks, SwitchedOver: left, SwitchedOverAt: place.SwitchedOverAt, BootID: vm.HostBootID(), Relocated: moved, UserFiles: files, Retained: retained}
	})
	if err == nil {
		err = s.createUserFiles(place.Epoch)
	}
	if err != nil {
		return nil, err
	}
	for _, d := range request.Disks {
		if err := resizeImage(ctx, s.replicaImage(d.Name), d.Size); err != nil {
			return nil, err
		}
	}
	return s.openLocked(ctx)
}

func hasDisk(disks []records.DiskSize, name string) bool {
	return slices.ContainsFunc(disks, func(d records.DiskSize) bool { return d.Name == name })
}

// dropUnwanted deletes this node's copies of disks that the guest no longer has. The owner had all
// their data when it removed them. switchedOver is set if the files are this node's own disks from
// before a switchover, which may have any format.
func (s *Secondary) dropUnwanted(place records.LocalState, wanted []records.DiskSize, switchedOver bool) error {
	if place.Prepared == 0 && !switchedOver {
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
	for _, d := range place.Relocated {
		paths = append(paths, d.Path)
	}
	entries, err := os.ReadDir(s.guest.Layout.DisksDir())
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("look for the replica's copies of removed disks: %w", err)
	}
	for _, entry := range entries {
		if ext := filepath.Ext(entry.Name()); entry.Type().IsRegular() && (ext == "."+vm.FormatRaw || switchedOver && ext == "."+vm.FormatQcow2) {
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
		case d.Format == vm.FormatRaw:
			images = append(images, d)
		default:
			images = append(images, s.newImagesNextTo([]records.RelocatedDisk{d})...)
		}
	}
	for _, d := range wanted {
		// Another disk may occupy this disk's default path. For example, a restore may have put the
		// disk "data" into data-2.raw, the default path of "data-2".
		path := s.guest.Layout.DiskFile(vm.Disk{Name: d.Name}, true).Path
		placed := slices.ContainsFunc(images, func(m records.RelocatedDisk) bool { return m.Name == d.Name })
		if !placed && slices.ContainsFunc(images, func(m records.RelocatedDisk) bool { return m.Path == path }) {
			images = append(images, records.RelocatedDisk{Name: d.Name, Path: vm.UnusedDiskPath(filepath.Dir(path), d.Name+".replica", vm.FormatRaw), Format: vm.FormatRaw})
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
