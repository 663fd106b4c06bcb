package convert

import (
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"regexp"
)

// proxmoxVolume matches the names that Proxmox VE gives to volumes on LVM and ZFS.
var proxmoxVolume = regexp.MustCompile(`^(vm|base)-\d+-[\w-]+$`)

// findDevice returns the block device that a disk's name stands for, or "". A description must not reach this host's own
// drives, so the device is either the source itself, or a volume of Proxmox VE in a DiskDir that did not come with the description.
func (s *ImportSource) findDevice(name string) string {
	var candidates []string
	if s.disk != "" && name == s.disk {
		candidates = []string{s.Path}
	} else if inside, err := filepath.Rel(s.dir, s.DiskDir); err == nil && escapesRoot(inside) && proxmoxVolume.MatchString(path.Base(name)) {
		candidates = []string{filepath.Join(s.DiskDir, path.Clean("/"+name)), filepath.Join(s.DiskDir, path.Base(name))}
	}
	for _, candidate := range candidates {
		device, _ := filepath.EvalSymlinks(candidate) // Stat fails then
		if info, err := os.Stat(device); err == nil && info.Mode().Type() == fs.ModeDevice {
			return device
		}
	}
	return ""
}
