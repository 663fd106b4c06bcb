package guard

// LeaseExpiryPolicy selects whether the guard freezes or kills a guest whose lease expires. Either
// way, the guest stops executing.
type LeaseExpiryPolicy string

// Policies for a guest whose lease expires.
const (
	Freeze LeaseExpiryPolicy = "freeze" // a later renewal thaws the guest
	Stop   LeaseExpiryPolicy = "stop"   // QEMU is killed with ReasonIsolated
)

// isolations lists the policies, indexed by their number on the wire.
var isolations = [...]LeaseExpiryPolicy{Freeze, Stop}

func (i LeaseExpiryPolicy) wireNumber() (uint64, bool) {
	for n, known := range isolations {
		if i == known || i == "" && known == Freeze {
			return uint64(n), true
		}
	}
	return 0, false
}
