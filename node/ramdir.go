package node

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/store/mounts"
)

// fileSystemNames names the file systems that a misconfigured ram-dir is likely to be on.
var fileSystemNames = map[int64]string{
	unix.EXT4_SUPER_MAGIC: "ext4", unix.XFS_SUPER_MAGIC: "xfs", unix.BTRFS_SUPER_MAGIC: "btrfs", unix.OVERLAYFS_SUPER_MAGIC: "overlay",
	unix.NFS_SUPER_MAGIC: "nfs", unix.HUGETLBFS_MAGIC: "hugetlbfs", unix.RAMFS_MAGIC: "ramfs",
}

// checkRAMDir rejects a directory for guest RAM that is not on a tmpfs. On a disk the RAM would be
// written back constantly, would survive a host reboot, and its dirty pages could not be tracked.
// checkRAMDir creates nothing: if dir does not exist, it checks the nearest existing ancestor.
//
// If such a directory already holds guest RAM, the problem is only logged. Earlier releases
// accepted these directories, and refusing to start would let the running guests' leases expire.
func checkRAMDir(dir string, log *slog.Logger) error {
	existing := dir
	for {
		_, err := os.Stat(existing)
		if err == nil {
			break
		}
		if parent := filepath.Dir(existing); errors.Is(err, fs.ErrNotExist) && parent != existing {
			existing = parent
			continue
		}
		return api.Errorf(api.Usage, "start the agent: check --ram-dir: %v", err)
	}
	fileSystem, err := mounts.Statfs(existing)
	if err != nil {
		return fmt.Errorf("start the agent: check the file system of --ram-dir %s: %w", existing, err)
	}
	if fileSystem.IsTmpfs() {
		return nil
	}
	name, ok := fileSystemNames[fileSystem.Type]
	if !ok {
		name = fmt.Sprintf("a file system of type %#x", fileSystem.Type)
	}
	if used, _ := filepath.Glob(filepath.Join(dir, "*.ram")); len(used) > 0 {
		log.Error("the memory of guests must be on a tmpfs: when no guest runs here, start the agent with another --ram-dir",
			"ram-dir", dir, "file system", name)
		return nil
	}
	return api.Errorf(api.Usage, "start the agent: --ram-dir %s is on %s, not on a tmpfs", dir, name).
		WithHint("Leave out --ram-dir to use /dev/shm, or mount a tmpfs there: mount -t tmpfs -o size=80%% tmpfs %s", dir)
}

// ramMountSource is the source, in the table of mounts, of the tmpfs that the agent mounts.
const ramMountSource = "vmctl-ram"

// mountRAMDir mounts a tmpfs on the default ram-dir. The tmpfs uses transparent huge pages and can
// hold all of the host's memory. A directory that contains files or is already a mount point is
// left alone. The returned function unmounts the agent's tmpfs unless a guest or replica still uses
// it.
func mountRAMDir(dir string, log *slog.Logger) (unmount func()) {
	unmount = func() {
		table, _ := mounts.Read()
		resolved, _ := filepath.EvalSymlinks(dir)
		if top := table.Holding(resolved); top.Mountpoint == resolved && top.Source == ramMountSource && isEmptyDir(dir) {
			_ = unix.Unmount(dir, 0) // fails if the tmpfs is busy, which leaves it for the next agent
		}
	}
	var here, parent unix.Stat_t
	if unix.Stat(dir, &here) != nil || unix.Stat(filepath.Dir(dir), &parent) != nil || here.Dev != parent.Dev {
		return unmount
	}
	var err error
	switch {
	case !isEmptyDir(dir):
		err = errors.New("it is in use; the tmpfs is mounted after the host's next reboot")
	case !inHostMountNamespace():
		err = errors.New("the agent has a mount namespace of its own, so the next agent would not find the guests' memory")
	default:
		const flags, options = unix.MS_NOSUID | unix.MS_NODEV | unix.MS_NOEXEC, "size=100%,mode=0700"
		if err = unix.Mount(ramMountSource, dir, "tmpfs", flags, options+",huge=within_size"); errors.Is(err, unix.EINVAL) {
			err = unix.Mount(ramMountSource, dir, "tmpfs", flags, options) // retry without huge pages, which this kernel lacks
		}
	}
	if err != nil {
		log.Info("guest RAM shares the size and the page size of /dev/shm, because no tmpfs is mounted for it", "ram-dir", dir, "reason", err)
	}
	return unmount
}

func isEmptyDir(dir string) bool {
	entries, err := os.ReadDir(dir)
	return err == nil && len(entries) == 0
}

func inHostMountNamespace() bool {
	own, err := os.Readlink("/proc/self/ns/mnt")
	host, _ := os.Readlink("/proc/1/ns/mnt")
	return err == nil && own == host
}
