package replication

import (
	"time"

	"vmctl/ha"
)

// syncAfterSilence is how long the owner may be silent before this node prepares to claim its guests. It is
// shorter than any lease.
const syncAfterSilence = 400 * time.Millisecond

// syncBeforeClaim makes the replica durable once its owner is silent, and keeps the lease core from claiming the guest
// until then. If this host lost power after a claim, it would otherwise return as the owner of disks that lack writes.
func (s *Secondary) syncBeforeClaim(report func(ha.StandbyReplicaReport), candidate ha.StandbyReplicaReport, isKernelSilent bool) {
	rep := s.guest.State().Replica()
	if !candidate.Ready || rep == nil || rep.AreDisksSynced() || !isKernelSilent && time.Since(s.partnerLastSeen()) < syncAfterSilence {
		report(candidate)
		return
	}
	unsynced := candidate
	unsynced.Ready = false
	report(unsynced)
	if err := rep.SyncDisks(); err != nil || rep.DiskConsistency().Unflushed { // another goroutine's sync may have received the error
		s.guest.Log.Warn("cannot make the replica durable", "error", err)
		return
	}
	report(candidate)
}
