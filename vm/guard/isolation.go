package guard

// Isolation selects whether the guard freezes or kills a guest whose lease expires. Either way, the
// guest stops executing.
type Isolation string

// Policies for a guest whose lease expires.
const (
	Freeze Isolation = "freeze" // a later renewal thaws the guest
	Stop   Isolation = "stop"   // QEMU is killed with ReasonIsolated
)

// isolations lists the policies, indexed by their number on the wire.
var isolations = [...]Isolation{Freeze, Stop}

func (i Isolation) wireNumber() (uint64, bool) {
	for n, known := range isolations {
		if i == known || i == "" && known == Freeze {
			return uint64(n), true
		}
	}
	return 0, false
}
