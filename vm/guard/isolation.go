package guard

// IsolationPolicy selects whether the guard freezes or kills a guest whose lease expires. Either
// way, the guest stops executing.
type IsolationPolicy string

// Policies for a guest whose lease expires.
const (
	Freeze IsolationPolicy = "freeze" // a later renewal thaws the guest
	Stop   IsolationPolicy = "stop"   // QEMU is killed with ReasonIsolated
)

// isolations lists the policies, indexed by their number on the wire.
var isolations = [...]IsolationPolicy{Freeze, Stop}

func (i IsolationPolicy) wireNumber() (uint64, bool) {
	for n, known := range isolations {
		if i == known || i == "" && known == Freeze {
			return uint64(n), true
		}
	}
	return 0, false
}
