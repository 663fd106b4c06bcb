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

// noteAlteration takes the number from the clock, so that successive ledgers do not repeat it. The caller holds mu.
func (l *Ledger) noteAlteration() {
	l.Alteration = max(l.Alteration+1, FirstAlteration+uint64(max(time.Now().Unix(), 0)))
}
