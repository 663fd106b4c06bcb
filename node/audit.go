package node

import (
	"vmctl/node/audit"
	"vmctl/vm"
)

func newAuditTrail(n *Node) *audit.Trail {
	return &audit.Trail{Journal: n.journal, LookupGuestSpec: func(name string) (vm.Spec, bool) {
		if name == "" {
			return vm.Spec{}, false
		}
		g, err := n.guests.Lookup(name)
		if err != nil {
			return vm.Spec{}, false
		}
		return g.Spec(), true
	}}
}
