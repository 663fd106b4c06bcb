package replication

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// resizeTimeout limits how long QEMU and the file system may take to query or resize disks.
const resizeTimeout = 10 * time.Second

// diskGrower enlarges the disks of the running guest.
type diskGrower struct {
	guest *state.Guest
	host  *Service

	images interface {
		RecordDiskSize(diskIndex int, size int64) error
	}
	eligibility interface {
		outdateUnlessHeld(ctx context.Context) error
	}
	reconfig interface {
		reconfigure(ctx context.Context, m *state.Machine, request *reconfiguration) error
	}
	protectors interface {
		mirroredDisks() []records.DiskSize
		CloseProtector()
	}
}

// GrowDisk enlarges a disk of the running guest. An in-sync replica grows with it, and any other
// follows later. The disk may have grown even if GrowDisk fails, and reconcileDiskSizes
// then corrects the spec.
func (s *diskGrower) GrowDisk(ctx context.Context, m *state.Machine, diskIndex int, newSize int64) error {
	why := fmt.Sprintf("disk %s is made larger; the replica is outdated until its disks are as large", s.guest.Spec().Disks[diskIndex].Name)
	grow := func(ctx context.Context) error { return s.growUnmirrored(ctx, m, diskIndex, newSize) }
	return s.reconfig.reconfigure(ctx, m, &reconfiguration{reason: why, do: grow, keepsReplica: true})
}

// growUnmirrored enlarges a disk that has no mirror. It marks the replica outdated unless the guest is held,
// resizes the disk durably, and then updates the spec. After a crash or a failover at any point,
// reconcileDiskSizes completes the change.
func (s *diskGrower) growUnmirrored(ctx context.Context, m *state.Machine, i int, size int64) error {
	ctx, cancel := context.WithTimeout(ctx, resizeTimeout)
	defer cancel()
	if err := s.eligibility.outdateUnlessHeld(ctx); err != nil {
		return err
	}
	if err := m.GrowDisk(ctx, i, s.guest.DiskFile(s.guest.Spec().Disks[i]), size); err != nil {
		return err
	}
	return s.images.RecordDiskSize(i, size)
}

// reconcileDiskSizes makes the spec and the disks of a running guest agree on their sizes. They can
// differ after a crash, or after a failover to a replica that had not grown yet. The larger size
// wins; a disk is never shrunk.
func (s *diskGrower) reconcileDiskSizes(ctx context.Context, m *state.Machine) {
	timeoutCtx, cancel := context.WithTimeout(ctx, resizeTimeout)
	defer cancel()
	spec := s.guest.Spec()
	sizes, err := queryDiskSizes(timeoutCtx, m)
	if err != nil {
		if ctx.Err() == nil {
			s.guest.Log.Warn("cannot compare the sizes of the disks with the spec", "error", err)
		}
		return
	}
	if s.guest.State().Protector() != nil && !slices.Equal(s.protectors.mirroredDisks(), localSizes(s.guest, sizes)) {
		// A previous agent died in the middle of a resize. Replication was set up from the old disk
		// sizes that it had stored, so close it and start anew.
		s.protectors.CloseProtector()
	}
	mirrored := s.guest.State().Protector() != nil
	for i, d := range spec.Disks {
		specSize, actualSize := int64(d.Size), sizes[i].Size
		switch {
		case specSize == 0 || specSize == actualSize || specSize > actualSize && mirrored:
			continue
		case specSize > actualSize:
			err = s.growUnmirrored(timeoutCtx, m, i, specSize)
		default:
			err = s.images.RecordDiskSize(i, actualSize)
		}
		text := fmt.Sprintf("disk %s of %s has %d bytes, but its spec says %d", d.Name, spec.Name, actualSize, specSize)
		if err != nil {
			s.host.Journal.Record(events.Warning, "disk-sizes-differ", spec.Name, fmt.Sprintf("%s; this could not be corrected: %v", text, err))
			continue
		}
		s.host.Journal.Record(events.Info, "disk-resized", spec.Name, text+"; vmctl uses the larger size")
	}
}

// isGrowth reports whether request names the existing replica and only enlarges its disks.
func isGrowth(local records.LocalState, request records.OpenReplicaRequest) bool {
	if local.Prepared == 0 || local.Prepared != request.Epoch || local.Epoch != 0 || slices.Equal(local.Disks, request.Disks) {
		return false
	}
	return slices.EqualFunc(local.Disks, request.Disks, func(has, wants records.DiskSize) bool {
		return has.Name == wants.Name && has.Size <= wants.Size
	})
}

// grow enlarges the replica's disks and preserves their content and their last consistent state.
// Only the owner marks the replica in sync again, after a resync. The new sizes are recorded before
// any image is resized, so opening the replica after a crash completes the resize.
func (s *Secondary) grow(ctx context.Context, local records.LocalState, request records.OpenReplicaRequest) (*checkpoint.Replica, error) {
	if local.DisksBeforeGrowth != nil { // finish an interrupted resize first
		if _, err := s.openLocked(ctx); err != nil {
			return nil, err
		}
	}
	for _, d := range request.Disks {
		if path := s.replicaDisk(d.Name); request.Grow && disk.IsHostDevice(path) {
			if size, _ := disk.RawSize(path); size != d.Size {
				return nil, fmt.Errorf("the replica of disk %s is the device %s, which must first be enlarged to exactly %v", d.Name, path, specs.Size(d.Size))
			}
		}
	}
	if err := s.beginImageChanges(); err != nil {
		return nil, err
	}
	err := s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.DisksBeforeGrowth, p.Disks = p.Disks, request.Disks
		if !request.Grow {
			p.BootID = s.guest.Boot.ID()
		}
	})
	if err != nil {
		return nil, err
	}
	replica, err := s.openLocked(ctx)
	if err == nil && request.Grow { // closing records the resized images in the ledger; do it now, because a resync might never follow
		s.closeLocked()
		replica, err = s.openLocked(ctx)
	}
	if err != nil {
		return nil, err
	}
	name := s.guest.Name()
	text := fmt.Sprintf("the replica of %s now has larger disks: %s", name, growthText(local.Disks, request.Disks))
	s.host.Journal.Record(events.Info, "replica-grown", name, text)
	return replica, nil
}

// finishGrowth records that all images have reached their new sizes.
func (s *Secondary) finishGrowth() {
	if s.guest.State().LocalState().DisksBeforeGrowth == nil {
		return
	}
	if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.DisksBeforeGrowth = nil }); err != nil {
		s.guest.Log.Warn("cannot record the new sizes of the replica's disks; the next start checks them again", "error", err)
	}
}

// growthText describes the disks whose size has changed.
func growthText(before, after []records.DiskSize) string {
	var parts []string
	for i, d := range after {
		if before[i].Size != d.Size {
			parts = append(parts, fmt.Sprintf("%s from %d to %d bytes", d.Name, before[i].Size, d.Size))
		}
	}
	return strings.Join(parts, ", ")
}
