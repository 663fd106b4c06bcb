package guard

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
