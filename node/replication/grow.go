package replication

import (
	"context"
	"fmt"
	"slices"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/events"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
)

// resizeTimeout limits how long QEMU and the file system may take to query or resize disks.
const resizeTimeout = 10 * time.Second

// GrowDisk enlarges a disk of the running guest. It returns once the local disk is resized; the
// replica follows later. The disk may have grown even if GrowDisk fails, and reconcileDiskSizes
// then corrects the spec.
func (s *Primary) GrowDisk(ctx context.Context, m *state.Machine, diskIndex int, newSize int64) error {
	why := fmt.Sprintf("disk %s is made larger; the replica is outdated until its disks are as large", s.guest.Spec().Disks[diskIndex].Name)
	return s.reconfigure(ctx, m, why, func(ctx context.Context) error { return s.growUnmirrored(ctx, m, diskIndex, newSize) })
}

// growUnmirrored enlarges a disk that has no mirror. It marks the replica outdated, resizes the
// disk durably, and then updates the spec. After a crash at any point the replica is outdated, and
// reconcileDiskSizes completes the change.
func (s *Primary) growUnmirrored(ctx context.Context, m *state.Machine, i int, size int64) error {
	ctx, cancel := context.WithTimeout(ctx, resizeTimeout)
	defer cancel()
	if err := s.markOutdated(ctx); err != nil {
		return err
	}
	if err := m.GrowDisk(ctx, i, s.guest.DiskFile(s.guest.Spec().Disks[i]), size); err != nil {
		return err
	}
	return s.RecordDiskSize(i, size)
}

// RecordDiskSize stores the size of a disk in the spec. It does nothing for a path= disk.
func (s *Primary) RecordDiskSize(diskIndex int, size int64) error {
	if spec := s.guest.Spec(); spec.Disks[diskIndex].Path != "" || int64(spec.Disks[diskIndex].Size) == size {
		return nil
	}
	return s.guest.UpdateRecord(func(r *records.Guest) { r.Spec = r.Spec.WithDiskSize(diskIndex, size) })
}

// reconcileDiskSizes makes the spec and the disks of a running guest agree on their sizes. They can
// differ after a crash, or after a failover to a replica that had not grown yet. The larger size
// wins; a disk is never shrunk.
func (s *Primary) reconcileDiskSizes(ctx context.Context, m *state.Machine) {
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
	if s.guest.State().Protector() != nil && !slices.Equal(s.disks, s.localSizes(sizes)) {
		// A previous agent died in the middle of a resize. Replication was set up from the old disk
		// sizes that it had stored, so close it and start anew.
		s.CloseProtector()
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
			err = s.RecordDiskSize(i, actualSize)
		}
		text := fmt.Sprintf("disk %s of %s has %d bytes, but its spec says %d", d.Name, spec.Name, actualSize, specSize)
		if err != nil {
			s.host.Journal.Record(events.Warning, "disk-sizes-differ", spec.Name, fmt.Sprintf("%s; this could not be corrected: %v", text, err))
			continue
		}
		s.host.Journal.Record(events.Info, "disk-resized", spec.Name, text+"; vmctl uses the larger size")
	}
}

// queryDiskSizes returns the virtual sizes of a running machine's disks.
func queryDiskSizes(ctx context.Context, m *state.Machine) ([]records.DiskSize, error) {
	bytes, err := m.DiskSizes(ctx)
	if err != nil {
		return nil, err
	}
	sizes := make([]records.DiskSize, len(bytes))
	for i, d := range m.Spec().Disks {
		sizes[i] = records.DiskSize{Name: d.Name, Size: bytes[i]}
	}
	return sizes, nil
}

// DiskSizes returns the virtual sizes of the guest's disks, whether or not the guest is running.
func (s *Primary) DiskSizes(ctx context.Context) ([]records.DiskSize, error) {
	ctx, cancel := context.WithTimeout(ctx, resizeTimeout)
	defer cancel()
	if m := s.guest.State().Machine(); m != nil {
		return queryDiskSizes(ctx, m)
	}
	return s.imageSizes(ctx, s.guest.Spec().Disks)
}

// imageSizes returns the sizes of disks of a stopped guest.
func (s *Primary) imageSizes(ctx context.Context, disks []vm.Disk) (sizes []records.DiskSize, _ error) {
	ctx, cancel := context.WithTimeout(ctx, resizeTimeout)
	defer cancel()
	for _, d := range disks {
		info, err := s.host.Runner.InspectDisk(ctx, s.guest, d)
		if err != nil {
			return nil, err
		}
		sizes = append(sizes, records.DiskSize{Name: d.Name, Size: info.VirtualSize})
	}
	return sizes, nil
}

// GrowReplica asks the peer to enlarge the replica's disks to sizes.
func (s *Primary) GrowReplica(ctx context.Context, sizes []records.DiskSize) error {
	if !s.host.Peers.Info(s.ReplicaNode()).GrowsReplicas {
		return fmt.Errorf("%s runs an older version that cannot do this", s.guest.DescribePartner())
	}
	conn, err := s.dial(ctx, records.PurposeDisks, wire.Options{ReadTimeout: 10 * time.Second, WriteTimeout: 10 * time.Second})
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = openStream(ctx, conn, records.OpenReplicaRequest{Seat: s.guest.State().Seat(), Epoch: s.guest.State().Epoch(), Disks: s.localSizes(sizes), Grow: true})
	return err
}
