package ledger

import "time"

// UnchangedSinceCleanExit reports whether the disks have only writes that QEMU has completed or a resync has covered, and returns when
// they last changed. A replica that is in sync then equals them. It is false for a device, whose edits leave no trace across a reboot.
func (l *Ledger) UnchangedSinceCleanExit(disks []string) (lastChange time.Time, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.State != idle || l.Generation == "" || l.Edited || l.Lossy || l.Unverified {
		return time.Time{}, false
	}

	var changed int64
	for _, disk := range disks {
		now := l.stat(disk)
		known := l.disks[disk]
		if known == nil || known.Size == 0 || known.Seal != now || now.Changed <= 0 {
			return time.Time{}, false
		}
		changed = max(changed, now.Changed)
	}
	return time.Unix(0, changed), len(disks) > 0
}
