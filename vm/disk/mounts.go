package disk

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// MissingFstabMount returns the mount point that /etc/fstab lists for path, if that file system is
// not mounted. Otherwise it returns "".
func MissingFstabMount(path string) string {
	fstab, err := os.ReadFile("/etc/fstab")
	if err != nil {
		return ""
	}
	mountinfo, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return ""
	}
	return missingMount(path, string(fstab), string(mountinfo))
}

// fstabUnescaper decodes the octal escapes that fstab and mountinfo use in paths.
var fstabUnescaper = strings.NewReplacer(`\040`, " ", `\011`, "\t", `\134`, `\`)

func missingMount(path, fstab, mountinfo string) (missing string) {
	isMounted := map[string]bool{"/": true}
	for line := range strings.Lines(mountinfo) {
		if fields := strings.Fields(line); len(fields) > 4 {
			isMounted[fstabUnescaper.Replace(fields[4])] = true
		}
	}
	for line := range strings.Lines(fstab) {
		fields := strings.Fields(line)
		if len(fields) < 2 || strings.HasPrefix(fields[0], "#") {
			continue
		}
		point := filepath.Clean(fstabUnescaper.Replace(fields[1]))
		if !isMounted[point] && strings.HasPrefix(path, point+"/") && len(point) > len(missing) {
			missing = point
		}
	}
	return missing
}

// FileServer returns the server of the NFS or SMB mount that holds path, or "" for any other file system.
func FileServer(path string) string {
	mountinfo, _ := os.ReadFile("/proc/self/mountinfo")
	if real, err := filepath.EvalSymlinks(path); err == nil {
		path = real
	}
	return fileServer(path, string(mountinfo))
}

// IsSoftNFSMount reports whether path is on an NFS mount that gives up on a request, which the server may
// still carry out later.
func IsSoftNFSMount(path string) bool {
	mountinfo, _ := os.ReadFile("/proc/self/mountinfo")
	if real, err := filepath.EvalSymlinks(path); err == nil {
		path = real
	}
	_, kind, options := mountOf(path, string(mountinfo))
	return strings.HasPrefix(kind, "nfs") && (slices.Contains(options, "soft") || slices.Contains(options, "softerr"))
}

func fileServer(path, mountinfo string) string {
	_, kind, options := mountOf(path, mountinfo)
	for _, option := range options { // unlike the source, addr= does not depend on the name that a host used
		if addr, ok := strings.CutPrefix(option, "addr="); ok && slices.Contains([]string{"nfs", "nfs4", "cifs", "smb3"}, kind) {
			return addr
		}
	}
	return ""
}

// MountPoint returns where the file system that holds path is mounted. If path is missing, or its storage
// does not answer before ctx ends, symbolic links in it are not followed.
func MountPoint(ctx context.Context, path string) (string, error) {
	if real, err := WithinDeadline(ctx, "the links in "+path, func() (string, error) { return filepath.EvalSymlinks(path) }); err == nil {
		path = real
	}
	mountinfo, err := os.ReadFile("/proc/self/mountinfo")
	point, _, _ := mountOf(path, string(mountinfo))
	return point, err
}

// mountOf returns the mount point, the type and the options of the file system that holds path.
func mountOf(path, mountinfo string) (mountPoint, kind string, options []string) {
	for line := range strings.Lines(mountinfo) {
		mount, superblock, _ := strings.Cut(line, " - ")
		fields, details := strings.Fields(mount), strings.Fields(superblock)
		if len(fields) < 5 || len(details) < 3 {
			continue
		}
		point := strings.TrimSuffix(fstabUnescaper.Replace(fields[4]), "/") + "/"
		if !strings.HasPrefix(path+"/", point) || len(point) < len(mountPoint) { // of two mounts at one point, the later hides the earlier
			continue
		}
		mountPoint, kind, options = point, details[0], strings.Split(details[2], ",")
	}
	return filepath.Clean("/" + mountPoint), kind, options
}
