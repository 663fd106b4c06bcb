package ledger

// RecordUnobservedQEMUExit is RecordQEMUExit for a QEMU that ended while no agent watched. Unless the host has rebooted, nothing
// reveals an edit since then, so the next snapshot reads the entire disks, and a restore writes them.
func (l *Ledger) RecordUnobservedQEMUExit() error {
	l.mu.Lock()
	if l.State == running && l.Boot == l.opts.BootID {
		for _, s := range l.snapshots {
			clear(s.changed)
		}
	}
	l.mu.Unlock()
	return l.RecordQEMUExit(false)
}
