package specs

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// A NIC's permissions are Trunk, DHCPServer, AnyAddress and HostAccess. A request omits those that it leaves to the default,
// and a user always sees all of them. In a stored spec, an omitted one is granted: that is the form in which every
// snapshot, backup, export and older peer has a NIC that is not restricted. Read them only through the methods below.

// Values of NIC.Trunk, besides a list of VLANs.
const (
	TrunkAll  = "all"
	TrunkNone = "none"
)

const maxVLAN = 4094

// Range is an inclusive range of ports or VLANs.
type Range struct{ First, Last uint16 }

// Ranges is a sorted list of ranges that neither overlap nor touch.
type Ranges []Range

// Contains reports whether n is in one of the ranges.
func (list Ranges) Contains(n int) bool {
	return slices.ContainsFunc(list, func(r Range) bool { return int(r.First) <= n && n <= int(r.Last) })
}

func (list Ranges) String() string {
	var parts []string
	for _, r := range list {
		part := strconv.Itoa(int(r.First))
		if r.Last != r.First {
			part += "-" + strconv.Itoa(int(r.Last))
		}
		parts = append(parts, part)
	}
	return strings.Join(parts, "+")
}

// splitList splits at plus signs and commas. It keeps empty items, so that they are reported.
func splitList(text string) []string {
	items := strings.Split(strings.ReplaceAll(text, ",", "+"), "+")
	for i, item := range items {
		items[i] = strings.TrimSpace(item)
	}
	return items
}

// parseRanges parses "20+30-39", whose numbers must be 1 to highest.
func parseRanges(text string, highest uint64) (merged Ranges, ok bool) {
	var list Ranges
	for _, item := range splitList(text) {
		from, to, isRange := strings.Cut(item, "-")
		if !isRange {
			to = from
		}
		first, firstErr := strconv.ParseUint(from, 10, 16)
		last, lastErr := strconv.ParseUint(to, 10, 16)
		if firstErr != nil || lastErr != nil || first == 0 || first > last || last > highest {
			return nil, false
		}
		list = append(list, Range{uint16(first), uint16(last)})
	}

	slices.SortFunc(list, func(a, b Range) int { return cmp.Compare(a.First, b.First) })
	for _, r := range list {
		end := len(merged) - 1
		if end >= 0 && int(r.First) <= int(merged[end].Last)+1 {
			merged[end].Last = max(merged[end].Last, r.Last)
		} else {
			merged = append(merged, r)
		}
	}
	return merged, true
}

// ParseTrunk returns the VLANs of a value of NIC.Trunk.
func ParseTrunk(text string) (Ranges, error) {
	switch text {
	case TrunkAll:
		return Ranges{{1, maxVLAN}}, nil
	case TrunkNone:
		return nil, nil
	}

	vlans, ok := parseRanges(text, maxVLAN)
	if !ok {
		return nil, fmt.Errorf("trunk %q: use all, none, or VLANs from 1 to %d such as 20+30+100-110", text, maxVLAN)
	}
	return vlans, nil
}

// trunk returns Trunk, or what it means if a stored spec omits it.
func (n NIC) trunk() string {
	if n.VLAN != 0 {
		return cmp.Or(n.Trunk, TrunkNone)
	}
	return cmp.Or(n.Trunk, TrunkAll)
}

// TaggedVLANs returns the VLANs whose frames the guest sends and receives with their tags.
func (n NIC) TaggedVLANs() Ranges {
	vlans, _ := ParseTrunk(n.trunk()) // an invalid list allows none
	return vlans
}

// IsTrunkOfAll reports whether the NIC has trunk=all.
func (n NIC) IsTrunkOfAll() bool { return n.trunk() == TrunkAll }

// IsInVLAN reports whether the NIC can send frames into a VLAN. 0 is the untagged network, which a priority tag reaches too.
func (n NIC) IsInVLAN(vlan int) bool {
	return vlan == n.VLAN || n.IsTrunkOfAll() || n.TaggedVLANs().Contains(vlan)
}

// MayServeDHCP reports whether the guest may hand out addresses and routes.
func (n NIC) MayServeDHCP() bool { return isTrueOrUnset(n.DHCPServer) }

// MayClaimAnyAddress reports whether the guest may claim the address of a host, of the witness or of another guest.
func (n NIC) MayClaimAnyAddress() bool { return isTrueOrUnset(n.AnyAddress) }

// MayReachHost reports whether a guest behind NAT may reach its host's own services.
func (n NIC) MayReachHost() bool { return isTrueOrUnset(n.HostAccess) }

// StatesPermissions reports whether a stored NIC has a permission that differs from an omitted one.
func (n NIC) StatesPermissions() bool {
	return n.Trunk != "" || n.DHCPServer != nil || n.AnyAddress != nil || n.HostAccess != nil
}

// WithoutPermissions returns the NIC with all its permissions omitted.
func (n NIC) WithoutPermissions() NIC {
	n.Trunk, n.DHCPServer, n.AnyAddress, n.HostAccess = "", nil, nil, nil
	return n
}

// Kind is like Type, and also works for a NIC without defaults.
func (n NIC) Kind() string {
	if n.Network != "" {
		return cmp.Or(n.Type, NICBridge)
	}
	return cmp.Or(n.Type, n.inferType())
}

// Restricted denies each permission that a requested NIC omits.
func (n NIC) Restricted() NIC {
	return n.withOmitted(NIC{Trunk: TrunkNone, DHCPServer: new(false), AnyAddress: new(false), HostAccess: new(false)})
}

// Explicit returns a stored NIC with all the permissions that it has.
func (n NIC) Explicit() NIC {
	return n.withOmitted(NIC{Trunk: n.trunk(), DHCPServer: new(true), AnyAddress: new(true), HostAccess: new(true)})
}

// WithPermissionsOf gives a requested NIC those permissions of a stored one that it omits. A trunk of all VLANs that gets its
// first VLAN becomes an access port.
func (n NIC) WithPermissionsOf(old NIC) NIC {
	old = old.Explicit()
	if old.IsTrunkOfAll() && old.VLAN == 0 && n.VLAN != 0 {
		old.Trunk = TrunkNone
	}
	return n.withOmitted(old)
}

// withOmitted takes the omitted permissions that apply to the NIC's type from other.
func (n NIC) withOmitted(other NIC) NIC {
	switch n.Kind() {
	case NICBridge:
		n.Trunk = cmp.Or(n.Trunk, other.Trunk)
		n.DHCPServer = cmp.Or(n.DHCPServer, other.DHCPServer)
		n.AnyAddress = cmp.Or(n.AnyAddress, other.AnyAddress)
	case NICUser:
		n.HostAccess = cmp.Or(n.HostAccess, other.HostAccess)
	}
	return n
}

// withStoredPermissions omits what is granted. A permission that does not apply to the NIC's type stays for checkPermissions.
func (n NIC) withStoredPermissions() NIC {
	nilIfTrue := func(value *bool) *bool {
		if isTrue(value) {
			return nil
		}
		return value
	}

	switch n.Type {
	case NICBridge:
		n.DHCPServer, n.AnyAddress = nilIfTrue(n.DHCPServer), nilIfTrue(n.AnyAddress)
		if vlans, ok := parseRanges(n.Trunk, maxVLAN); ok {
			n.Trunk = vlans.String()
		}
		if n.Trunk == n.WithoutPermissions().trunk() {
			n.Trunk = ""
		}
	case NICUser:
		n.HostAccess = nilIfTrue(n.HostAccess)
	}
	return n
}

func (n NIC) checkPermissions() error {
	switch {
	case n.Type != NICBridge && (n.Trunk != "" || n.DHCPServer != nil || n.AnyAddress != nil):
		return errors.New("trunk, dhcp-server and any-address require a NIC on a bridge or a network")
	case n.Type != NICUser && n.HostAccess != nil:
		return errors.New("host-access is for type user; on a bridge, limit the guest with --allow-out")
	}
	_, err := ParseTrunk(n.trunk())
	return err
}

// WithExplicitPermissions returns a stored spec with all the permissions that its NICs have.
func (s Spec) WithExplicitPermissions() Spec {
	s.NICs = slices.Clone(s.NICs)
	for i, n := range s.NICs {
		s.NICs[i] = n.Explicit()
	}
	return s
}

// WithoutWalls returns the spec without its firewall and its NICs' permissions, which are no part of the guest's hardware.
func (s Spec) WithoutWalls() Spec {
	s.AllowIn, s.AllowOut = nil, nil
	s.NICs = slices.Clone(s.NICs)
	for i, n := range s.NICs {
		s.NICs[i] = n.WithoutPermissions()
	}
	return s
}
