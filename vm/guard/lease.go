package guard

// lease is the guest's permission to run on this host until deadline. epoch is the lease's
// generation number. lease is a pure state machine without a clock or I/O.
type lease struct {
	epoch    uint64
	deadline int64
	standby  bool // QEMU does not run the guest yet; claim ends this state and may raise the epoch
}

// isExpired reports whether the guest must be stopped at time now.
func (l *lease) isExpired(now int64) bool {
	return l.deadline != NoLeaseDeadline && now >= l.deadline
}

// renew extends the deadline. The deadline never moves earlier, so duplicate or reordered renewals
// are harmless. The exception is the deadline NoLeaseDeadline, which guests have in a cluster without a
// witness: adding a witness replaces it with a finite deadline, and removing the witness restores
// it.
func (l *lease) renew(now int64, epoch uint64, deadline int64) error {
	switch {
	case l.standby:
		return errUnclaimed
	case epoch < l.epoch:
		return errStaleEpoch
	case epoch > l.epoch:
		return errUnknownEpoch
	case deadline <= now:
		return ErrPastDeadline
	}
	if deadline > l.deadline || l.deadline == NoLeaseDeadline {
		l.deadline = deadline
	}
	return nil
}

// claim gives a standby QEMU its first lease, which makes it the running guest. The epoch may be
// higher than the one that the guard was started with, but not lower.
func (l *lease) claim(now int64, epoch uint64, deadline int64) error {
	switch {
	case !l.standby:
		return errNotStandby
	case epoch < l.epoch:
		return errStaleEpoch
	case deadline <= now:
		return ErrPastDeadline
	}
	*l = lease{epoch: epoch, deadline: deadline}
	return nil
}

// checkRevoke fails unless epoch is that of the current lease. A late request to revoke an earlier
// lease must not kill a QEMU that runs under a newer one.
func (l *lease) checkRevoke(epoch uint64) error {
	switch {
	case epoch < l.epoch:
		return errStaleEpoch
	case epoch > l.epoch:
		return errUnknownEpoch
	}
	return nil
}

// LeaseExpiryPolicy selects whether the guard freezes or kills a guest whose lease expires. Either
// way, the guest stops executing.
type LeaseExpiryPolicy string

// Policies for a guest whose lease expires.
const (
	FreezeOnLeaseExpiry LeaseExpiryPolicy = "freeze" // a later renewal thaws the guest
	KillOnLeaseExpiry   LeaseExpiryPolicy = "stop"   // QEMU is killed with ReasonKilledAtExpiry
)

// isolations lists the policies, indexed by their number on the wire.
var isolations = [...]LeaseExpiryPolicy{FreezeOnLeaseExpiry, KillOnLeaseExpiry}

func (i LeaseExpiryPolicy) wireNumber() (uint64, bool) {
	for n, known := range isolations {
		if i == known || i == "" && known == FreezeOnLeaseExpiry {
			return uint64(n), true
		}
	}
	return 0, false
}
