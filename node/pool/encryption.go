package pool

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"

	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

// These stand for a guest's other files in a list of its encrypted disks. No disk can have such a name.
const (
	// GuestFiles are in the state directory: the guest's spec and snapshots.
	GuestFiles = "/files"
	// BootFiles are in specs.LocalPool, which may have a drive of its own: the guest's kernel, initrd and CD images.
	BootFiles = "/boot"
)

// IsFiles reports whether a name in a list of encrypted disks is GuestFiles or BootFiles.
func IsFiles(name string) bool { return name == GuestFiles || name == BootFiles }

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
	return m.Statuses().EncryptedFiles(m.IsStateEncrypted())
}

// EncryptedFiles returns those of GuestFiles and BootFiles that a host with these pools has on encrypted storage.
func (list Statuses) EncryptedFiles(isStateEncrypted bool) (names []string) {
	if isStateEncrypted {
		names = append(names, GuestFiles)
	}
	if local, _ := list.Find(specs.LocalPool); local.IsEncrypted {
		names = append(names, BootFiles)
	}
	return names
}

// IsHostEncrypted reports whether the state directory and specs.LocalPool are both known to be encrypted. Otherwise an encrypted pool
// does not protect a guest, because its snapshots, diverged blocks and scratch files are there.
func (m *Manager) IsHostEncrypted() bool {
	return m.IsStateEncrypted() && m.IsPoolEncrypted(specs.LocalPool)
}

// PlainHostText says why a node for which IsHostEncrypted is false does not protect a guest on encrypted storage.
func PlainHostText(node string) string {
	return fmt.Sprintf("snapshots and other copies of its data go to the state directory and pool %s of node %s, which are not both known to be encrypted",
		specs.LocalPool, node)
}

// ExposedFiles returns GuestFiles or BootFiles if that is among a guest's encrypted disks, and not among a host's EncryptedFiles.
// Otherwise it returns "".
func ExposedFiles(encrypted, ofHost []string) string {
	for _, name := range encrypted {
		if IsFiles(name) && !slices.Contains(ofHost, name) {
			return name
		}
	}
	return ""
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

// UnencryptedText says why a copy of a guest's disk, or of its other files, may not go to a place, and how the user can allow it.
func UnencryptedText(guest, diskName, place string) string {
	return fmt.Sprintf("%s; `vmctl vm set %s --allow-unencrypted` accepts that", ExposureText(diskName, place), guest)
}

// ExposureText is UnencryptedText without the remedy.
func ExposureText(diskName, place string) string {
	what := "disk " + diskName
	switch diskName {
	case GuestFiles:
		what = "its spec and snapshots"
		place = "the state directory of " + place
	case BootFiles:
		what = "its boot files"
		place = "pool " + specs.LocalPool + " of " + place
	}
	return fmt.Sprintf("%s would go from encrypted storage to %s, which is not known to be encrypted", what, place)
}
