package storage

import (
	"context"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// measureTimeout is how long a guest's description waits for storage that may hang.
const measureTimeout = 250 * time.Millisecond

// MeasureDisks fills in the size and the use of each disk. Where its storage does not tell them, the size is that of the spec.
func (s *Service) MeasureDisks(ctx context.Context, spec specs.Spec, files []api.DiskFile) {
	ctx, cancel := context.WithTimeout(ctx, measureTimeout)
	defer cancel()
	for i, file := range files {
		if at := slices.IndexFunc(spec.Disks, func(d specs.Disk) bool { return d.Name == file.Name }); at >= 0 {
			files[i].SizeBytes = int64(spec.Disks[at].Size)
		}
		file := files[i]
		measured, err := disk.WithinDeadline(ctx, "size of "+file.Path, func() (api.DiskFile, error) {
			if file.SizeBytes == 0 {
				file.SizeBytes = disk.VirtualSize(file.Path, file.Format)
			}
			if used, err := s.usedBytes(file.Path); err == nil {
				file.UsedBytes = &used
			}
			return file, nil
		})
		if err == nil {
			files[i] = measured
		}
	}
}

// volumeUseLifetime is how long the use of an LVM or RBD volume is remembered, because a program must run to find it.
const volumeUseLifetime = time.Minute

func (s *Service) usedBytes(path string) (int64, error) {
	if used, isKnown := s.volumeUse.Load(path); isKnown {
		return used.(int64), nil
	}
	used, err := disk.AllocatedBytes(path)
	if err == nil && (disk.IsRBD(path) || disk.IsDevice(path)) {
		s.volumeUse.Store(path, used)
		time.AfterFunc(volumeUseLifetime, func() { s.volumeUse.Delete(path) })
	}
	return used, err
}
