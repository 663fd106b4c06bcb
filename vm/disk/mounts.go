package disk

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/store/mounts"
)

// MissingFstabMount returns the mount point that /etc/fstab lists for path, if that file system is
// not mounted. Otherwise it returns "".
func MissingFstabMount(path string) string {
	fstab, err := os.ReadFile("/etc/fstab")
	if err != nil {
		return ""
	}
	mounted, err := mounts.Read()
	if err != nil {
		return ""
	}
	return missingMount(path, string(fstab), mounted)
}

// fstabUnescaper decodes the octal escapes that fstab uses in paths.
var fstabUnescaper = strings.NewReplacer(`\040`, " ", `\011`, "\t", `\134`, `\`)

func missingMount(path, fstab string, mounted mounts.Table) (missing string) {
	for line := range strings.Lines(fstab) {
		fields := strings.Fields(line)
		if len(fields) < 2 || strings.HasPrefix(fields[0], "#") {
			continue
		}
		point := filepath.Clean(fstabUnescaper.Replace(fields[1]))
		if point != "/" && !mounted.IsMountPoint(point) && strings.HasPrefix(path, point+"/") && len(point) > len(missing) {
			missing = point
		}
	}
	return missing
}

// FileServer returns the server of the NFS or SMB mount that holds path, or "" for any other file system.
func FileServer(path string) string { return fileServer(mountHolding(path)) }

func fileServer(m mounts.Mount) string {
	for option := range strings.SplitSeq(m.VFSOptions, ",") { // unlike the source, addr= does not depend on the name that a host used
		if addr, ok := strings.CutPrefix(option, "addr="); ok && slices.Contains([]string{"nfs", "nfs4", "cifs", "smb3"}, m.FSType) {
			return addr
		}
	}
	return ""
}

// IsSoftNFSMount reports whether path is on an NFS mount that gives up on a request, which the server may
// still carry out later.
func IsSoftNFSMount(path string) bool {
	m := mountHolding(path)
	options := strings.Split(m.VFSOptions, ",")
	return strings.HasPrefix(m.FSType, "nfs") && (slices.Contains(options, "soft") || slices.Contains(options, "softerr"))
}

// mountHolding returns the mount that holds path, following symbolic links if it can.
func mountHolding(path string) mounts.Mount {
	mounted, _ := mounts.Read()
	if real, err := filepath.EvalSymlinks(path); err == nil {
		path = real
	}
	return mounted.Holding(path)
}

// MountPoint returns where the file system that holds path is mounted. If path is missing, or its storage
// does not answer before ctx ends, symbolic links in it are not followed.
func MountPoint(ctx context.Context, path string) (string, error) {
	if real, err := WithinDeadline(ctx, "the links in "+path, func() (string, error) { return filepath.EvalSymlinks(path) }); err == nil {
		path = real
	}
	mounted, err := mounts.Read()
	return filepath.Clean(mounted.Holding(path).Mountpoint), err
}
