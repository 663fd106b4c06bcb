package guest

import (
	"context"
	"os"
	"slices"
	"time"

	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// firmwareSyncInterval bounds the changes to UEFI variables that a power failure can lose.
const firmwareSyncInterval = 100 * time.Millisecond

// persistFirmware makes the guest's UEFI variables durable, until ctx is done. A flash has no flush command,
// so QEMU leaves its writes in the page cache.
func persistFirmware(ctx context.Context, g *Guest) {
	disks := g.Spec().Disks
	i := slices.IndexFunc(disks, func(d vm.Disk) bool { return d.Bus == vm.BusFirmware })
	if i < 0 {
		return
	}
	syncer, failed := changeSyncer{sync: disk.Sync}, false
	task.Every(ctx, firmwareSyncInterval, func() {
		err := syncer.syncIfChanged(g.DiskFile(disks[i]).Path)
		if err != nil && !failed {
			g.host.Log.Warn("cannot sync the UEFI variables", "vm", g.Name(), "error", err)
		}
		failed = err != nil
	})
}

// changeSyncer syncs a file that another process writes, and leaves the drive alone while the file is idle.
type changeSyncer struct {
	sync     func(path string) error
	modified time.Time
	settled  bool // the file was synced twice with this mtime, which is too coarse to show a write just after the first sync
}

func (s *changeSyncer) syncIfChanged(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	unchanged := info.ModTime().Equal(s.modified)
	if unchanged && s.settled {
		return nil
	}
	if err := s.sync(path); err != nil {
		return err
	}
	s.modified, s.settled = info.ModTime(), unchanged
	return nil
}
