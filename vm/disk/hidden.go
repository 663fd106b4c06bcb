package disk

import (
	"cmp"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"vmctl/store/mounts"
)

// WhyHidden says why a missing path may exist all the same: its volume is locked or not mounted. Otherwise it returns "".
func WhyHidden(path string) string {
	if IsRBD(path) || !IsMissing(path) {
		return ""
	}
	resolved := filepath.Join(mounts.Resolve(path))
	if point := cmp.Or(MissingFstabMount(path), MissingFstabMount(resolved)); point != "" {
		return point + " is in /etc/fstab, but is not mounted"
	}
	if dir := mounts.LockedDir(path); dir != "" {
		return dir + " is encrypted with fscrypt, and is locked"
	}
	if isInCrypttab(resolved) {
		return resolved + " is in /etc/crypttab, and is locked"
	}
	return ""
}

// IsDeleted reports whether path is missing although its volume is there.
func IsDeleted(path string) bool {
	return WhyHidden(path) == "" && IsMissing(path) // in this order, because the volume may be unlocked in between
}

// mappedDevice matches the stable paths of a dm-crypt device, and captures its name.
var mappedDevice = regexp.MustCompile(`^/dev/(?:mapper/|disk/by-id/dm-name-|disk/by-id/dm-uuid-CRYPT-LUKS\d-[0-9a-f]+-)(.+)$`)

func isInCrypttab(device string) bool {
	match := mappedDevice.FindStringSubmatch(device)
	if match == nil {
		return false
	}
	crypttab, _ := os.ReadFile("/etc/crypttab") // most hosts have none
	for line := range strings.Lines(string(crypttab)) {
		if fields := strings.Fields(line); len(fields) > 0 && fields[0] == match[1] {
			return true
		}
	}
	return false
}
