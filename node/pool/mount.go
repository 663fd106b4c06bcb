package pool

import (
	"vmctl/node/model"
	"vmctl/store/mounts"
)

// mountpointOf returns where the file system of a directory pool is mounted, or "" if that is not known. It follows no
// symbolic link, because the storage may hang.
func mountpointOf(pool definition) string {
	table, err := mounts.Read()
	if err != nil || pool.Kind != "" {
		return ""
	}
	return table.Holding(pool.Path).Mountpoint
}

// checkStillMounted refuses to take a bare mount point for a pool's new drive. The disks would fill the file system below it,
// and vanish when the drive is mounted.
func checkStillMounted(name string, existing, next definition) error {
	now := mountpointOf(next)
	if existing.Path != next.Path || now == "" || len(now) >= len(existing.Mountpoint) { // both lead to the same path
		return nil
	}
	return errNotMounted(name, existing.Mountpoint, now)
}

func errNotMounted(name, point, below string) error {
	return model.Errorf(model.Conflict, "add pool %s: nothing is mounted at %s, where its drive was", name, point).
		WithHint("Mount the new drive there. To keep the pool on the file system of %s instead, add --force.", below)
}
