package replication

import (
	"context"
	"slices"
	"time"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/replication/ledger"
	"vmctl/node/state"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// A replica stays in sync when a disk is added or removed, because it always has an image for each disk that the partner's
// copy of the spec lists. An image is created before that spec has the disk, and is deleted after.

// addedDisks returns the disks that only to has.
func addedDisks(from, to specs.Spec) []specs.Disk {
	return slices.DeleteFunc(slices.Clone(to.Disks), func(d specs.Disk) bool {
		return slices.ContainsFunc(from.Disks, func(old specs.Disk) bool { return old.Name == d.Name })
	})
}

func isEmptyDisk(d specs.Disk) bool { return d.Image == "" && d.Path == "" && !d.IsShared() }

// storeHardware stores a spec, apart from its protection, which must change together with the lease record.
func storeHardware(g *state.Guest, spec specs.Spec) error {
	return g.UpdateRecord(func(r *records.Guest) {
		spec.Protection = r.Spec.Protection
		r.SetSpec(spec)
		r.Pending, _ = r.Pending.After(spec, spec) // a disk that was pending exists now
	})
}

// stoppedDiskChanger keeps the replica of a stopped guest in step when a disk is added or removed.
type stoppedDiskChanger struct {
	guest *state.Guest
	host  *Service

	partner interface {
		awaitFirstContact(ctx context.Context)
		setReplicaDisks(ctx context.Context, sizes []records.DiskSize, spec specs.Spec, copied string) error
	}
	images interface {
		checkImagesUnedited(ctx context.Context) error
		imageSizes(ctx context.Context, disks []specs.Disk) (sizes []records.DiskSize, _ error)
		CheckImagesReadable(ctx context.Context) error
	}
	eligibility interface {
		mayKeepInSync(ctx context.Context) bool
		fallBackToBoot(ctx context.Context) error
	}
	offline interface {
		mayKeepStoppedInSync(ctx context.Context) bool
	}
	added interface {
		hasPartnerAddedDisks(newSpec specs.Spec) bool
		createReplicaDisks(ctx context.Context, sizes []records.DiskSize, newSpec specs.Spec) error
		trackCopiedDisk(ctx context.Context, m *state.Machine)
	}
}

// ChangeStoppedDisks prepares the replica of a stopped guest for newSpec, which adds or removes a disk. It marks the replica
// outdated unless that can stay in sync, in which case it also stores the spec. The caller must hold the guest's step lock.
func (s *stoppedDiskChanger) ChangeStoppedDisks(ctx context.Context, newSpec specs.Spec) error {
	if s.added.hasPartnerAddedDisks(newSpec) && s.eligibility.mayKeepInSync(ctx) && s.images.checkImagesUnedited(ctx) == nil {
		err := s.changeStoppedDisksInSync(ctx, newSpec)
		if err == nil {
			return nil
		}
		s.guest.Log.Info("the replica is outdated until it has the guest's new disks", "reason", err)
	}
	return s.guest.OutdatePeerReplica(ctx, s.host.Runner.Core)
}

// TrimStoppedReplica follows an interrupted ChangeStoppedDisks, which may have left the replica a disk that the spec lacks. A
// later disk of that name would inherit its content. The caller must hold the guest's step lock.
func (s *stoppedDiskChanger) TrimStoppedReplica(ctx context.Context) error {
	now := s.guest.State()
	if !now.IsStoppedAndIdle() || !s.eligibility.mayKeepInSync(ctx) { // the next link gives the replica its disks
		return nil
	}
	s.partner.awaitFirstContact(ctx)
	if spec := now.Record().Spec; s.offline.mayKeepStoppedInSync(ctx) {
		if sizes, err := s.images.imageSizes(ctx, spec.LocalDisks()); err == nil && s.partner.setReplicaDisks(ctx, sizes, spec, "") == nil {
			return nil
		}
	}
	if s.images.CheckImagesReadable(ctx) != nil { // the replica may be the only usable copy
		return nil
	}
	return s.guest.OutdatePeerReplica(ctx, s.host.Runner.Core)
}

func (s *stoppedDiskChanger) changeStoppedDisksInSync(ctx context.Context, newSpec specs.Spec) error {
	oldSpec := s.guest.Spec()
	removed := addedDisks(newSpec, oldSpec)
	sizes, err := s.images.imageSizes(ctx, slices.DeleteFunc(oldSpec.LocalDisks(), func(d specs.Disk) bool { return slices.Contains(removed, d) }))
	if err != nil {
		return err
	}
	if err := s.eligibility.fallBackToBoot(ctx); err != nil {
		return err
	}
	if err := s.added.createReplicaDisks(ctx, sizes, newSpec); err != nil {
		return err
	}
	if len(removed) == 0 {
		if err = storeHardware(s.guest, newSpec); err == nil {
			s.added.trackCopiedDisk(ctx, nil)
		}
		return err
	}
	forgetOtherDisks(s.guest.Ledger(), sizes)
	if err := storeHardware(s.guest, newSpec); err != nil {
		return err
	}
	return s.partner.setReplicaDisks(ctx, sizes, newSpec, "")
}

// forgetOtherDisks keeps a ledger from taking the deletion of a removed disk's image for a change outside vmctl.
func forgetOtherDisks(l *ledger.Ledger, remaining []records.DiskSize) {
	sizes := map[string]int64{}
	for _, d := range remaining {
		sizes[d.Name] = d.Size
	}
	l.SetDiskSizes(sizes)
}

// reconcileInSync is like reconcile for a replica that is eligible for failover. It refuses unless every disk that remains
// keeps its content. The caller must hold s.replicaMu.
func (s *Secondary) reconcileInSync(ctx context.Context, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	now := s.guest.State()
	if now.IsStoppedAndIdle() { // a stream would make the ledger forget the edit
		if edited, _ := hasEditedImages(ctx, s.guest); edited {
			return nil, refuse(model.Conflict, "an image of the replica was modified outside of vmctl")
		}
	}
	if hasLeftDisks(&now) {
		return s.reuseLeftDisks(ctx, request)
	}
	local := now.LocalState()
	if local.Prepared != request.Epoch || local.Epoch != 0 || local.Seat != request.Seat {
		return nil, refuse(model.Conflict, "this node has no replica of that epoch")
	}
	rep, err := s.openLocked(ctx)
	if err != nil {
		return nil, err
	}
	if why := s.whyNotKeptInSync(local, rep, request); why != "" {
		return nil, refuse(model.Conflict, "%s", why)
	}
	if local.Seed { // it is final, because its disks are consistent
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.Seed = false }); err != nil {
			return nil, err
		}
	}
	switch {
	case slices.Equal(local.Disks, request.Disks):
		return s.rejoin(ctx, local, request)
	case isGrowth(local, request):
		return s.grow(ctx, local, request)
	}
	if err := rep.SyncDisks(); err != nil {
		return nil, err
	}
	s.closeLocked()
	forgetOtherDisks(s.guest.Ledger(), slices.DeleteFunc(slices.Clone(local.Disks), func(d records.DiskSize) bool { return !hasDisk(request.Disks, d.Name) }))
	if rep, err = s.rebuild(ctx, request); err != nil {
		return nil, err
	}
	if err := rep.MarkDisksConsistent(time.Now()); err != nil {
		return nil, err
	}
	for _, d := range request.Disks {
		if d.Name != request.Copied {
			continue
		}
		if err := s.guest.Ledger().AddEqualDisk(d.Name, d.Size); err != nil {
			return nil, err
		}
	}
	s.closeLocked() // marks the replica clean, because no stream may follow
	return s.openLocked(ctx)
}

// whyNotKeptInSync returns why the replica cannot follow request without being outdated, or "".
func (s *Secondary) whyNotKeptInSync(local records.LocalState, rep *checkpoint.Replica, request records.OpenReplicaRequest) string {
	if content := rep.DiskConsistency(); len(local.Disks) > 0 && (!content.Consistent || content.Unflushed) || len(s.lostImages()) > 0 {
		return "the replica is not complete"
	}
	for _, d := range request.Disks {
		i := slices.IndexFunc(local.Disks, func(has records.DiskSize) bool { return has.Name == d.Name })
		isDetached := slices.ContainsFunc(s.detachedUserFiles(request), func(f records.UserSuppliedDiskFile) bool { return f.Name == d.Name })
		switch path := s.replicaDisk(d.Name); {
		case d.Name == request.Copied:
			if size, ok := imageSize(s.replicaImage(d.Name)); !ok || size != d.Size || local.AddedDisk != d.Name {
				return "the copy of disk " + d.Name + " is gone"
			}
		case i < 0 && (!request.Grow || !disk.IsMissing(path)), isDetached:
			return "the replica lacks disk " + d.Name
		case i >= 0 && request.Grow && !slices.ContainsFunc(s.guest.Spec().Disks, func(own specs.Disk) bool { return own.Name == d.Name }):
			return "the replica still has an earlier disk with the name " + d.Name
		case i >= 0 && (local.Disks[i].Size > d.Size || local.Disks[i].Size < d.Size && disk.IsHostDevice(path)):
			return "the replica of disk " + d.Name + " has another size"
		}
	}
	return ""
}
