package lab

import "os"

// kernel simulates a host's boot ID, by which its processes tell one boot from the next.
type kernel struct{ running bool }

// boot writes a new random boot ID to path if the simulated host was powered off, and returns path.
// The caller mounts that file over /proc/sys/kernel/random/boot_id.
func (k *kernel) boot(path string) (string, error) {
	if k.running {
		return path, nil
	}
	id, err := os.ReadFile("/proc/sys/kernel/random/uuid")
	if err == nil {
		err = os.WriteFile(path, id, 0o444)
	}
	k.running = err == nil
	return path, err
}
