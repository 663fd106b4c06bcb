package doctor

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// sysfs is where that file system is mounted. Its methods name a block device by its directory there.
type sysfs string

func attribute(dir, name string) string {
	text, _ := os.ReadFile(filepath.Join(dir, name))
	return strings.TrimSpace(string(text))
}

func (s sysfs) device(number uint64) string {
	return fmt.Sprintf("%s/dev/block/%d:%d", s, unix.Major(number), unix.Minor(number))
}

// btrfsDevices returns all devices of the file system that has the named one.
func (s sysfs) btrfsDevices(name string) (devices []string) {
	if own, _ := filepath.Glob(fmt.Sprintf("%s/fs/btrfs/*/devices/%s", s, name)); len(own) > 0 {
		devices, _ = filepath.Glob(filepath.Dir(own[0]) + "/*")
	}
	return devices
}

// thinPoolData returns the data device of the thin pool VG/POOL, if it is active.
func (s sysfs) thinPoolData(pool string) []string {
	name := strings.NewReplacer("-", "--", "/", "-").Replace(pool) + "_tdata"
	all, _ := filepath.Glob(string(s) + "/block/dm-*")
	return slices.DeleteFunc(all, func(device string) bool { return attribute(device, "dm/name") != name })
}

// areOnDMCrypt reports whether every way from the devices down to a drive passes through dm-crypt.
func areOnDMCrypt(devices ...string) bool {
	for _, device := range devices {
		// cryptsetup's devices for integrity and verity begin with CRYPT- too, and do not encrypt.
		if id := attribute(device, "dm/uuid"); strings.HasPrefix(id, "CRYPT-LUKS") || strings.HasPrefix(id, "CRYPT-PLAIN") {
			continue
		}
		below, _ := filepath.Glob(device + "/slaves/*")
		if resolved, err := filepath.EvalSymlinks(device); err == nil && attribute(device, "partition") != "" {
			below = []string{filepath.Dir(resolved)}
		}
		if !areOnDMCrypt(below...) {
			return false
		}
	}
	return len(devices) > 0
}
