package ledger

import "time"

// An alteration is a change of this host's images that replication has not carried: an edit, or a drive's fault.

// FirstAlteration is the lowest number of an alteration. No epoch reaches it, so both can name diverged disks.
const FirstAlteration = 1_000_000_000

// LastAlteration returns the number of the last alteration since these images were a replica, or 0.
func (l *Ledger) LastAlteration() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.Alteration
}

// InvalidateAsAltered is like Invalidate, for images that may have lost data that the other host's copy still has.
func (l *Ledger) InvalidateAsAltered(reason string) error {
	return l.update(func() bool { l.reset(reason); l.noteAlteration(); return true })
}

// noteAlteration needs mu.
func (l *Ledger) noteAlteration() { l.Alteration = l.nextNumber() }

// nextNumber takes the number from the clock, so that successive ledgers do not repeat it. The caller holds mu.
func (l *Ledger) nextNumber() uint64 {
	return max(l.Alteration+1, l.Crash+1, FirstAlteration+uint64(max(time.Now().Unix(), 0)))
}

// UnresyncedCrash returns a number like an alteration's if this host has crashed under the running guest, and no resync has
// ended since. Otherwise it returns 0. A rollback of the host or its storage can look exactly like such a crash.
func (l *Ledger) UnresyncedCrash() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.Crash
}

// MarkResynced records that a resync has ended.
func (l *Ledger) MarkResynced() error {
	return l.update(func() bool {
		hadCrashed := l.Crash != 0
		l.Crash = 0
		return hadCrashed
	})
}

// MayHaveUnnoticedEdit reports whether the guest's own disks include a user's block device that has not been compared with the
// replica since this host booted. The replica may then lack an edit that the user has made on purpose.
func (l *Ledger) MayHaveUnnoticedEdit() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.MayBeEdited
}

// MayHaveWantedEdit is MayHaveUnnoticedEdit for a former owner. If it crashed under the running guest, the guest has continued on
// the partner, and an edit has only changed a stale copy.
func (l *Ledger) MayHaveWantedEdit() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.MayBeEdited && !l.EditFollowsCrash
}
