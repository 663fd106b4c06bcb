package replication

import (
	"context"
	"errors"
	"slices"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/nbd"
	"vmctl/vm/specs"
)

// localImages inspects, reads and flushes the guest's disks on its owner.
type localImages struct {
	guest *state.Guest
	host  *Service
}

func (s *localImages) diskFiles() (paths []string) {
	for _, d := range s.guest.Spec().LocalDisks() {
		paths = append(paths, s.guest.DiskFile(d).Path)
	}
	return paths
}

// DiskSizes returns the virtual sizes of the guest's disks, whether or not the guest is running.
func (s *localImages) DiskSizes(ctx context.Context) ([]records.DiskSize, error) {
	ctx, cancel := context.WithTimeout(ctx, resizeTimeout)
	defer cancel()
	if m := s.guest.State().Machine(); m != nil {
		return queryDiskSizes(ctx, m)
	}
	return s.imageSizes(ctx, s.guest.Spec().Disks)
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

var errHalfRestored = errors.New("the disks are half restored from a snapshot; start the guest to finish that")

// imageSizes returns the sizes of disks of a stopped guest.
func (s *localImages) imageSizes(ctx context.Context, disks []specs.Disk) (sizes []records.DiskSize, _ error) {
	if now := s.guest.State(); now.HasHalfRestoredDisks() { // every copy of the disks begins here
		return nil, errHalfRestored
	}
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

// localSizes returns the sizes of the disks that are replicated.
func localSizes(g *state.Guest, sizes []records.DiskSize) []records.DiskSize {
	shared := g.Spec().SharedDisks()
	return slices.DeleteFunc(slices.Clone(sizes), func(size records.DiskSize) bool {
		return slices.ContainsFunc(shared, func(d specs.Disk) bool { return d.Name == size.Name })
	})
}

// RecordDiskSize stores the size of a disk in the spec. It does nothing for a path= disk.
func (s *localImages) RecordDiskSize(diskIndex int, size int64) error {
	if spec := s.guest.Spec(); spec.Disks[diskIndex].Path != "" || int64(spec.Disks[diskIndex].Size) == size {
		return nil
	}
	return s.guest.UpdateRecord(func(r *records.Guest) { r.Spec = r.Spec.WithDiskSize(diskIndex, size) })
}

// CheckImagesReadable fails if the stopped guest's images could not be the source of a resync.
func (s *localImages) CheckImagesReadable(ctx context.Context) error {
	_, err := s.imageSizes(ctx, s.guest.Spec().LocalDisks())
	return err
}

// offlineDisk is a read-only NBD connection to a disk of a stopped guest.
type offlineDisk struct {
	*nbd.Client
	exited <-chan error
}

func (s offlineDisk) Close() error { return errors.Join(s.Client.Close(), <-s.exited) }

// openOfflineDisk serves a disk of any format with qemu-nbd and connects to it for reading. If
// shared is set, the guest can still be started while the disk is open.
func (s *localImages) openOfflineDisk(ctx context.Context, d specs.Disk, socket string, shared bool) (opened offlineDisk, err error) {
	if err := s.host.Runner.CheckDiskBackingFilesAllowed(s.guest, d); err != nil {
		return opened, err
	}
	opened.Client, opened.exited, err = s.host.Runner.Platform.Images().Open(ctx, s.host.qemuImg(s.guest), s.guest.DiskFile(d), socket, shared)
	return opened, err
}
