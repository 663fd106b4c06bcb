package admission

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"vmctl/node/model"
	"vmctl/vm/specs"
)

// CheckAddresses makes all checks of a guest's MAC and IP addresses. oldSpec is the spec that is replaced, or nil.
func (p Cluster) CheckAddresses(operation string, spec specs.Spec, oldSpec *specs.Spec, allowDuplicate bool) (CheckWarnings, error) {
	result, err := p.CheckRestoredAddresses(operation, spec, oldSpec, allowDuplicate)
	if err != nil {
		return result, err
	}

	for _, shared := range p.sharedIPs(spec, oldSpec) {
		switch {
		case !shared.isOnOneNetwork:
		case !allowDuplicate:
			return result, model.Errorf(model.Unsafe, "%s %s: %s", operation, spec.Name, shared.text).
				WithHint("Choose another address. With --force the command works, but while both guests run, neither can be reached reliably.")
		default:
			result.Forced = append(result.Forced, shared.text)
		}
	}
	return result, nil
}

// CheckRestoredAddresses is CheckAddresses for a guest that has had its addresses before. It only warns of a duplicate IP
// address, which the user cannot change until the guest is back.
func (p Cluster) CheckRestoredAddresses(operation string, spec specs.Spec, oldSpec *specs.Spec, allowDuplicate bool) (CheckWarnings, error) {
	result, err := p.CheckMACs(operation, spec, oldSpec, allowDuplicate)
	if err != nil {
		return result, err
	}

	for _, shared := range p.sharedIPs(spec, oldSpec) {
		result.warn(shared.text)
	}

	var before specs.Spec
	if oldSpec != nil {
		before = *oldSpec
	}
	result.Warnings = append(result.Warnings, spec.NetworkWarnings(before)...)
	return result, nil
}

// CheckMACs rejects a NIC whose MAC address another guest uses on the same bridge; allowDuplicate
// turns the error into a warning. A duplicate on another network only gives a warning, since the
// two networks may or may not be connected. When a guest is edited, oldSpec is its previous spec,
// and unchanged NICs are skipped.
func (p Cluster) CheckMACs(operation string, spec specs.Spec, oldSpec *specs.Spec, allowDuplicate bool) (result CheckWarnings, err error) {
	for i, nic := range spec.NICs {
		if nic.Type == specs.NICUser || oldSpec != nil && hasNIC(*oldSpec, nic) { // user-mode networks are private to the guest
			continue
		}
		for _, g := range p.Guests {
			if g.Spec.UUID == spec.UUID {
				continue
			}
			for _, other := range g.Spec.NICs {
				if other.Type == specs.NICUser || !strings.EqualFold(other.MAC, nic.MAC) {
					continue
				}
				text := fmt.Sprintf("nic %d has the MAC address %s, which guest %s on node %s has too", i, nic.MAC, g.Spec.Name, g.Owner)
				switch {
				case nic.Type != specs.NICBridge || nic.Bridge != other.Bridge:
					result.warn(text + ". If both are on one network, neither can be reached reliably")
				case !allowDuplicate:
					return result, model.Errorf(model.Unsafe, "%s %s: %s, on the same bridge %s", operation, spec.Name, text, nic.Bridge).
						WithHint("Omit the NIC's `mac` to generate a unique one. " +
							"With --force the command works, but while both guests run, neither can be reached reliably.")
				default:
					result.force(text + ", on the same bridge " + nic.Bridge)
				}
			}
		}
	}
	return result, nil
}

// hasNIC reports whether spec has a NIC with the same MAC address on the same network.
func hasNIC(spec specs.Spec, nic specs.NIC) bool {
	for _, c := range spec.NICs {
		if strings.EqualFold(c.MAC, nic.MAC) && c.Type == nic.Type && c.Bridge == nic.Bridge && c.Tap == nic.Tap {
			return true
		}
	}
	return false
}

// sharedIP is a static address that another guest has too.
type sharedIP struct {
	text           string
	isOnOneNetwork bool // otherwise their networks may or may not be connected
}

// sharedIPs skips the addresses that oldSpec, which may be nil, has on the same network.
func (p Cluster) sharedIPs(spec specs.Spec, oldSpec *specs.Spec) (list []sharedIP) {
	added := ipsOf(spec)
	if oldSpec != nil {
		before := ipsOf(*oldSpec)
		added = slices.DeleteFunc(added, func(ip networkIP) bool { return slices.Contains(before, ip) })
	}
	if len(added) == 0 {
		return nil
	}

	for _, g := range p.Guests {
		if g.Spec.UUID == spec.UUID {
			continue
		}

		theirs := ipsOf(g.Spec)
		for _, ip := range added {
			text := fmt.Sprintf("%s has the address %s, which guest %s has too", spec.Name, ip.address, g.Spec.Name)
			switch {
			case ip.bridge != "" && slices.Contains(theirs, ip):
				list = append(list, sharedIP{text + ", on the same bridge " + ip.bridge, true})
			case slices.ContainsFunc(theirs, func(other networkIP) bool { return other.address == ip.address }):
				list = append(list, sharedIP{text + ". If both are on one network, neither can be reached reliably", false})
			}
		}
	}
	return slices.Compact(list)
}

// networkIP is a static address on a network.
type networkIP struct {
	address netip.Addr
	bridge  string // empty for the user's own tap
	vlan    int
}

// ipsOf returns the addresses that cloud-init gives a guest, on each NIC that may carry them. A template never uses its own, and
// a network behind NAT is private to the guest.
func ipsOf(spec specs.Spec) (list []networkIP) {
	if spec.Template {
		return nil
	}

	for _, static := range spec.StaticAddresses() {
		for i, nic := range spec.NICs {
			if nic.Type != specs.NICUser && (static.NIC == i || static.NIC < 0) {
				list = append(list, networkIP{static.Addr(), nic.Bridge, cmp.Or(static.VLAN, nic.VLAN)})
			}
		}
	}
	return list
}
