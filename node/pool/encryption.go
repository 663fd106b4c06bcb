package pool

import (
	"context"
	"fmt"
	"path/filepath"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// GuestFiles stands, in a list of a guest's encrypted disks, for what it has in the state directory: its spec, kernel, initrd, CD
// images and snapshots. No disk can have this name.
const GuestFiles = "/files"

// IsStateEncrypted reports whether the state directory is known to be on encrypted storage.
func (m *Manager) IsStateEncrypted() bool {
	if m == nil || m.IsEncryptedAt == nil {
		return false
	}
	if checked := m.isStateEncrypted.Load(); checked != nil {
		return *checked
	}
	return m.IsEncryptedAt(m.stateDir)
}

// EncryptedFiles ends a list of a guest's encrypted disks on this host.
func (m *Manager) EncryptedFiles() []string {
	if m.IsStateEncrypted() {
		return []string{GuestFiles}
	}
	return nil
}

// KeepsFilesEncrypted reports whether a host with these pools, and an encrypted state directory, may get the GuestFiles of a
// host with the pools from. Some of those files are in specs.LocalPool, which may have a drive of its own.
func (list Statuses) KeepsFilesEncrypted(from Statuses) bool {
	source, _ := from.Find(specs.LocalPool)
	destination, _ := list.Find(specs.LocalPool)
	return destination.IsEncrypted || !source.IsEncrypted
}

// IsPoolEncrypted reports whether a pool is known to be encrypted, as of the last Refresh.
func (m *Manager) IsPoolEncrypted(name string) bool {
	status, _ := m.Statuses().Find(name)
	return status.IsEncrypted
}

// IsEncrypted reports whether a file, which need not exist yet, is known to be on encrypted storage. For a file in a pool, that
// is as of the last Refresh.
func (m *Manager) IsEncrypted(ctx context.Context, path string) bool {
	if name := m.Of(path); name != "" {
		return m.IsPoolEncrypted(name)
	}
	if m == nil || m.IsEncryptedAt == nil {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	isEncrypted, _ := disk.WithinDeadline(ctx, filepath.Dir(path), func() (bool, error) { // dead storage is not known to be encrypted
		if disk.IsMissing(path) {
			return m.IsEncryptedAt(filepath.Dir(path)), nil
		}
		return m.IsEncryptedAt(path), nil
	})
	return isEncrypted
}

// UnencryptedText says why a copy of a guest's disk, or of its GuestFiles, may not go to a place, and how the user can allow it.
func UnencryptedText(guest, diskName, place string) string {
	return fmt.Sprintf("%s; `vmctl vm set %s --allow-unencrypted` accepts that", ExposureText(diskName, place), guest)
}

// ExposureText is UnencryptedText without the remedy.
func ExposureText(diskName, place string) string {
	what := "disk " + diskName
	if diskName == GuestFiles {
		what = "its spec, boot files and snapshots"
		place = "the state directory of " + place
	}
	return fmt.Sprintf("%s would go from encrypted storage to %s, which is not known to be encrypted", what, place)
}
