package admission

import (
	"fmt"

	"vmctl/ha/placement"
	"vmctl/vm/specs"
)

// Guest is a guest on any node, as the admission checks see it.
type Guest struct {
	Spec      specs.Spec
	Owner     string
	Partner   string // the other node of the guest's pair; empty means every other node
	ShouldRun bool   // the guest runs or is meant to run
}

// Host is a node's capacity for guests.
type Host struct {
	Name          string
	Capacity      specs.ResourceRequirements // zero fields are unknown
	CapacityKnown bool                       // the node has reported its capacity
}

// Cluster describes the hosts and all guests as seen from one node.
type Cluster struct {
	Self   string
	Hosts  []Host // a single entry if this node is alone
	Guests []Guest
	// PartnerOf returns the partner of a guest that this node adds. It is nil in a pair.
	PartnerOf func(uuid string) string
}

// Host returns the named host. An unknown name yields a host of unknown capacity.
func (p Cluster) Host(name string) Host {
	for _, h := range p.Hosts {
		if h.Name == name {
			return h
		}
	}
	return Host{Name: name}
}

// resourcesNeededIfPeerFails returns the resources that a node needs in the worst failure of another
// node (see placement.Need), not counting stopped guests. To test a new or
// edited guest, pass its spec as addedGuest; it then counts as running on p.Self. Otherwise pass a
// spec without a name.
func (p Cluster) resourcesNeededIfPeerFails(node string, addedGuest specs.Spec) (need specs.ResourceRequirements) {
	var guests []placement.Guest
	add := func(g Guest) {
		if g.Partner == "" { // in a pair, every other owner is the peer, even an unknown one
			if g.Partner = node; g.Owner != node {
				g.Owner = ""
			}
		}
		guests = append(guests, g.ForPlacement())
	}
	for _, g := range p.Guests {
		if g.ShouldRun && g.Spec.UUID != addedGuest.UUID && (g.Owner == node || g.Partner == node || g.Partner == "") {
			add(g)
		}
	}
	if added := (Guest{Spec: addedGuest, Owner: p.Self}); addedGuest.Name != "" {
		if p.PartnerOf != nil {
			added.Partner = p.PartnerOf(addedGuest.UUID)
		}
		add(added)
	}
	total := placement.Need(guests, node)
	return specs.ResourceRequirements{Memory: specs.Size(total.Memory), TmpfsMemory: specs.Size(total.Tmpfs), CPUs: total.CPUs}
}

// PlacementResources converts resources to the form of package placement.
func PlacementResources(r specs.ResourceRequirements) placement.Resources {
	return placement.Resources{Memory: int64(r.Memory), Tmpfs: int64(r.TmpfsMemory), CPUs: r.CPUs}
}

// ForPlacement returns the guest as package placement sees it.
func (g Guest) ForPlacement() placement.Guest {
	out := placement.Guest{
		UUID: g.Spec.UUID, Name: g.Spec.Name, Owner: g.Owner, Uses: PlacementResources(g.Spec.ResourceRequirements()),
		Resident: g.Spec.Protection.ResumesOnFailover(), ApartFrom: g.Spec.Recovery.ApartFrom,
	}
	if g.Spec.Protection.Level != specs.ProtectNone {
		out.Replica = g.Partner
	}
	return out
}

// GuestsFitIfPeerFails returns what a node needs after the worst failure of another node, and whether its capacity suffices.
// fits is nil if the capacity is unknown.
func (p Cluster) GuestsFitIfPeerFails(node string) (need specs.ResourceRequirements, fits *bool) {
	need = p.resourcesNeededIfPeerFails(node, specs.Spec{})
	if host := p.Host(node); host.CapacityKnown {
		ok := shortage(need, host.Capacity) == ""
		fits = &ok
	}
	return need, fits
}

// FailoverShortageText describes what a node would have to run after a failover, compared with its capacity.
func FailoverShortageText(node string, needed, capacity specs.ResourceRequirements) string {
	return fmt.Sprintf("if another node fails, %s must run %s", node, shortage(needed, capacity))
}

// shortage describes the resource of which a node has too little, or returns "". A zero capacity is
// unknown and is not checked.
func shortage(need, has specs.ResourceRequirements) string {
	switch {
	case has.Memory > 0 && need.Memory > has.Memory:
		return fmt.Sprintf("guests with %v of memory, but has only %v", roundToMiB(need.Memory), roundToMiB(has.Memory))
	case has.TmpfsMemory > 0 && need.TmpfsMemory > has.TmpfsMemory:
		return fmt.Sprintf("guests with %v of memory, but its tmpfs has only %v (enlarge the tmpfs, or use another --ram-dir)",
			roundToMiB(need.TmpfsMemory), roundToMiB(has.TmpfsMemory))
	}
	return ""
}

// roundToMiB rounds a size down to whole MiB for display.
func roundToMiB(size specs.Size) specs.Size { return size / specs.MiB * specs.MiB }
