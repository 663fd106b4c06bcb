package disk

import (
	"cmp"
	"path/filepath"
	"regexp"
	"slices"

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
	return whyDeviceIsLocked(resolved)
}

// IsDeleted reports whether path is missing although its volume is there.
func IsDeleted(path string) bool {
	return WhyHidden(path) == "" && IsMissing(path) // in this order, because the volume may be unlocked in between
}

// mappedDevice matches the stable paths of a dm-crypt device, and captures its name.
var mappedDevice = regexp.MustCompile(`^/dev/(?:mapper/|disk/by-id/dm-name-|disk/by-id/dm-uuid-CRYPT-LUKS\d-[0-9a-f]+-)(.+)$`)

// stackedDevice matches the paths of devices that can lie on another one: logical volumes, partitions of mapped devices, and arrays.
var stackedDevice = regexp.MustCompile(`^/dev/(?:md|mapper/|disk/by-id/(?:dm|md)-|disk/by-(?:part)?(?:uuid|label)/|[^/]+/[^/]+$)`)

// whyDeviceIsLocked suspects every locked volume, because nothing tells what is inside one.
func whyDeviceIsLocked(device string) (why string) {
	if !IsHostDevice(device) || !stackedDevice.MatchString(device) {
		return ""
	}
	match := mappedDevice.FindStringSubmatch(device)
	for _, entry := range ReadCrypttab() {
		if match != nil && match[1] == entry.Name {
			return device + " is in /etc/crypttab, and is locked"
		}
		if why == "" && !slices.Contains(entry.Options, "swap") && IsMissing("/dev/mapper/"+entry.Name) {
			why = device + " may be on " + entry.Name + ", which is in /etc/crypttab, and is locked"
		}
	}
	return why
}
