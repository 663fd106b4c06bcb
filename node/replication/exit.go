package replication

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"time"

	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// exitRecorder tells the ledger how each QEMU of the guest has ended. It needs no lock, because only Replicate calls
// setQuiesced while QEMU runs, and an exit is recorded after Replicate has returned.
type exitRecorder struct {
	guest *state.Guest

	quiesced         bool // replication ended with a completed switchover, so QEMU was killed with no write in flight
	pageCacheTrusted bool // see dropUntrustedPageCache
}

func (s *exitRecorder) setQuiesced(isQuiesced bool) { s.quiesced = isQuiesced }

// RecordQEMUExit records in the disk ledger whether the guest's QEMU exited cleanly. Call it after
// Replicate has returned.
func (s *exitRecorder) RecordQEMUExit(exit vm.Exit) {
	clean := exit.DisksFlushed() || s.quiesced && !exit.DiskError
	s.quiesced, s.pageCacheTrusted = false, !exit.DiskError
	s.logLedgerError(s.guest.Ledger().RecordQEMUExit(clean))
	if exit.DisksFlushed() && s.guest.Spec().HasSharedDisks() {
		if err := s.guest.UpdateLocalState(func(p *records.LocalState) { p.WriterBoot = "" }); err != nil {
			s.guest.Log.Warn("cannot store that no write is in flight", "error", err)
		}
	}
}

// RecordUnobservedQEMUExit records in the disk ledger that no QEMU is running. If the ledger still
// shows a running QEMU, that QEMU exited while no agent was watching, and its exit counts as
// unclean. The scratch files of its capture are deleted.
func (s *exitRecorder) RecordUnobservedQEMUExit() {
	s.logLedgerError(s.guest.Ledger().RecordUnobservedQEMUExit())
	if err := os.RemoveAll(viewsDir(s.guest)); err != nil {
		s.guest.Log.Warn("cannot clean up an interrupted snapshot", "error", err)
	}
	if s.guest.State().PendingFailover() != nil {
		return
	}
	s.dropUntrustedPageCache()
	s.logLedgerError(s.guest.Ledger().FingerprintPromotedImages()) // needed if a replica was promoted here but its guest never started
}

func (s *exitRecorder) logLedgerError(err error) {
	if err != nil {
		s.guest.Log.Error("cannot store the disk ledger", "error", err)
	}
}

// dropCacheTimeout limits the wait for storage that hangs.
const dropCacheTimeout = time.Second

// dropUntrustedPageCache drops the disks' page cache, unless the last QEMU is known to have had no disk error.
// After a failed flush, the cache holds data that the drive lacks, and that no later flush writes.
func (s *exitRecorder) dropUntrustedPageCache() {
	if s.pageCacheTrusted {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), dropCacheTimeout)
	defer cancel()
	s.pageCacheTrusted = true
	for _, d := range s.guest.Spec().LocalDisks() {
		if err := disk.DropPageCache(ctx, s.guest.DiskFile(d).Path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			s.pageCacheTrusted = false
		}
	}
}
