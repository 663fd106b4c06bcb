package pool

import (
	"context"
	"fmt"
	"path/filepath"

	"vmctl/vm/disk"
)

// IsEncrypted reports whether a file, which need not exist yet, is known to be on encrypted storage. For a file in a pool, that
// is as of the last Refresh.
func (m *Manager) IsEncrypted(ctx context.Context, path string) bool {
	if name := m.Of(path); name != "" {
		status, _ := m.Statuses().Find(name)
		return status.IsEncrypted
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

// UnencryptedText says why a copy of a guest's disk may not go to a place, and how the user can allow it.
func UnencryptedText(guest, diskName, place string) string {
	return fmt.Sprintf("disk %s would go from encrypted storage to %s, which is not known to be encrypted; "+
		"`vmctl vm set %s --allow-unencrypted` accepts that", diskName, place, guest)
}
