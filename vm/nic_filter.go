package vm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"sync"

	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// FilterManager keeps the filters of guests whose QEMU has started. The functions of package network document the methods.
type FilterManager interface {
	CheckFilterSupport() error
	CheckNATFilterSupport() error
	RepairTap(tap string, rules network.NICRules) (network.TapRepair, error)
	TapDrops(tap string) network.Drops
	// SetHostAccess says whether a QEMU's user networking may reach this host's services. It reports whether the sockets
	// that QEMU has opened so far escape a new filter.
	SetHostAccess(g Guard, isAllowed bool) (hasOlderSockets bool, _ error)
	NATDrops(g Guard) network.Drops
	RepairBridges() error
	WatchChanges(ctx context.Context) (<-chan struct{}, error)
}

func (hostNetwork) CheckFilterSupport() error { return network.CheckNICFilterSupport() }

func (hostNetwork) RepairTap(tap string, rules network.NICRules) (network.TapRepair, error) {
	return rules.Repair(tap)
}

func (hostNetwork) TapDrops(tap string) network.Drops { return network.TapDrops(tap) }

func (hostNetwork) RepairBridges() error { return network.RepairBridges() }

func (hostNetwork) WatchChanges(ctx context.Context) (<-chan struct{}, error) {
	return network.WatchChanges(ctx)
}

// checkCanFilter fails if the i-th NIC has a restriction that this host could not enforce.
func (p Platform) checkCanFilter(s specs.Spec, i int) error {
	if !s.NICNeedsFilter(i) {
		return nil
	}
	err := p.Network.CheckFilterSupport()
	if err == nil && isNAT(s.NICs[i]) {
		err = p.Network.CheckNATFilterSupport()
	}
	if err == nil {
		return nil
	}

	unfiltered := "filter=off,trunk=all,dhcp-server=on,any-address=on, and no vlan, ip or rules"
	if isNAT(s.NICs[i]) {
		unfiltered = "host-access=on"
	}
	return fmt.Errorf("its traffic cannot be filtered: %w; see `vmctl doctor`, or give the NIC %s", err, unfiltered)
}

// Reservations are the addresses that a guest may claim only with any-address=on.
type Reservations struct {
	Cluster  []netip.Addr                   // at which the hosts and the witness are reached
	OnBridge map[string][]specs.LinkAddress // of the hosts and the services, by bridge
	guests   []guestAddress
}

type guestAddress struct {
	netip.Addr
	bridge string
	vlan   int
}

// AddGuest reserves the addresses that a guest is given, on its own networks.
func (r *Reservations) AddGuest(s specs.Spec) {
	if !s.Template {
		r.guests = append(r.guests, addressesOf(s)...)
	}
}

func addressesOf(s specs.Spec) (list []guestAddress) {
	static := s.StaticAddresses()
	for i, nic := range s.NICs {
		for _, address := range static {
			if address.NIC == i || address.NIC < 0 {
				list = append(list, guestAddress{address.Addr(), nic.Bridge, cmp.Or(address.VLAN, nic.VLAN)})
			}
		}

		listed, _ := specs.ParseIPFilter(nic.IP) // the spec is valid
		for _, prefix := range listed {
			if prefix.IsSingleIP() {
				list = append(list, guestAddress{prefix.Addr(), nic.Bridge, nic.VLAN})
			}
		}
	}
	return list
}

// deniedTo returns the addresses that a guest must not claim through a NIC, in order. Guests that were given the same address, such
// as a pair with VRRP, may both claim it.
func (r Reservations) deniedTo(s specs.Spec, nic specs.NIC) (denied []netip.Addr) {
	own := addressesOf(s)
	for _, address := range r.guests {
		isNeighbour := address.bridge == nic.Bridge && nic.IsInVLAN(address.vlan)
		isOwn := slices.ContainsFunc(own, func(mine guestAddress) bool { return mine.Addr == address.Addr })
		if isNeighbour && !isOwn {
			denied = append(denied, address.Addr)
		}
	}
	if nic.Network == "" {
		denied = append(denied, r.ofHostsFor(nic)...)
	}

	slices.SortFunc(denied, netip.Addr.Compare)
	return slices.Compact(denied)
}

// ofHostsFor returns the addresses of the hosts, the witness and the services that may be on the network of a NIC on a bridge.
// The subnets of the bridge tell the VLAN of an address. One that is in none of them may be in any.
func (r Reservations) ofHostsFor(nic specs.NIC) (addresses []netip.Addr) {
	var near, far []netip.Prefix
	for _, address := range r.OnBridge[nic.Bridge] {
		prefix, err := netip.ParsePrefix(address.Prefix)
		switch {
		case err != nil:
		case nic.IsInVLAN(address.VLAN):
			near = append(near, prefix)
			addresses = append(addresses, prefix.Addr())
		default:
			far = append(far, prefix)
		}
	}

	for _, address := range r.Cluster {
		contains := func(subnet netip.Prefix) bool { return subnet.Contains(address) }
		if slices.ContainsFunc(near, contains) || !slices.ContainsFunc(far, contains) {
			addresses = append(addresses, address)
		}
	}
	return addresses
}

// Blocked returns the static addresses of a guest that no NIC which may carry them can claim.
func (r Reservations) Blocked(s specs.Spec) (blocked []specs.StaticAddress) {
	for _, address := range s.StaticAddresses() {
		carriers := s.NICs
		if address.NIC >= 0 {
			carriers = s.NICs[address.NIC : address.NIC+1]
		}

		mayClaim := func(nic specs.NIC) bool {
			return nic.Type != specs.NICBridge || nic.MayClaimAnyAddress() || !slices.Contains(r.deniedTo(s, nic), address.Addr())
		}
		if len(carriers) > 0 && !slices.ContainsFunc(carriers, mayClaim) {
			blocked = append(blocked, address)
		}
	}
	return blocked
}

// Reserved returns the present reservations.
func (p Platform) Reserved() Reservations {
	if p.Reservations == nil {
		return Reservations{}
	}
	return p.Reservations()
}

// trafficRules returns the rules for the tap of a guest's i-th NIC.
func trafficRules(s specs.Spec, i int, reserved Reservations) network.NICRules {
	nic := s.NICs[i]
	if nic.Type != specs.NICBridge {
		return network.Unfiltered
	}

	rules := network.NICRules{
		MAC: nic.MAC, SourceMACFilter: nic.Filter, AllowedSourceIPs: nic.IP,
		VLAN: nic.VLAN, TrunkAll: nic.IsTrunkOfAll(), ServesDHCP: nic.MayServeDHCP(),
	}
	if !rules.TrunkAll || nic.VLAN != 0 { // where a bridge filters VLANs, a stored NIC that names none must not gain them all
		rules.Trunk = nic.TaggedVLANs()
	}
	rules.In, rules.Out = s.Firewall(i)
	if !nic.MayClaimAnyAddress() {
		rules.GuardsClaims, rules.Reserved = true, reserved.deniedTo(s, nic)
	}
	return rules
}

// nicFilters holds the spec that a machine's filters enforce. It is ahead of the stored spec while a change is being made.
type nicFilters struct {
	mu   sync.Mutex // is held while a filter changes
	spec specs.Spec
}

// ApplyNICRules makes the filters of the machine's NICs enforce s.
func (m *Machine) ApplyNICRules(s specs.Spec) error {
	reserved := m.platform.Reserved()
	m.filters.mu.Lock()
	defer m.filters.mu.Unlock()

	m.filters.spec = s
	_, err := m.enforceNICRules(reserved)
	return err
}

// HasNICRulesOf reports whether ApplyNICRules would change nothing.
func (m *Machine) HasNICRulesOf(s specs.Spec) bool {
	m.filters.mu.Lock()
	defer m.filters.mu.Unlock()
	rules := func(s specs.Spec) []any { return []any{s.NICs, s.AllowIn, s.AllowOut, s.CloudInit} }
	return reflect.DeepEqual(rules(m.filters.spec), rules(s))
}

// RepairNICFilters brings the machine's filters up to date with the reservations and the host's addresses, and reports whether
// another program had removed any.
func (m *Machine) RepairNICFilters(ctx context.Context, reserved Reservations) (wereDamaged bool, _ error) {
	m.filters.mu.Lock()
	defer m.filters.mu.Unlock()
	if m.hasQEMUExited() { // the taps may belong to its successor
		return false, nil
	}

	s := m.filters.spec
	found, err := m.enforceNICRules(reserved)
	if m.hasQEMUExited() {
		return false, nil
	}
	if found.LacksCutoff {
		ctx, cancel := context.WithTimeout(ctx, guardTimeout)
		defer cancel()
		_ = m.platform.Network.TieToLease(ctx, m.guard, s) // if the host cannot do it, the start has warned
	}
	return found.WasDamaged, err
}

func (m *Machine) hasQEMUExited() bool {
	select {
	case <-m.guard.QEMUExited():
		return true
	default:
		return false
	}
}

// enforceNICRules returns what it has found on any of the taps. m.filters.mu must be held.
func (m *Machine) enforceNICRules(reserved Reservations) (found network.TapRepair, err error) {
	s := m.filters.spec
	for i, nic := range s.NICs {
		if nic.Type != specs.NICBridge {
			continue
		}
		tap, tapErr := m.platform.Network.RepairTap(s.TapName(i), trafficRules(s, i, reserved))
		if tapErr != nil {
			err = errors.Join(err, fmt.Errorf("nic %d: %w", i, tapErr))
		}
		found.WasDamaged = found.WasDamaged || tap.WasDamaged
		found.LacksCutoff = found.LacksCutoff || tap.LacksCutoff
	}
	return found, errors.Join(err, m.platform.limitNAT(m.guard, m.monitor, s))
}

// NICDrops returns what the filter of each NIC has dropped since the guest came to this host. A NIC without a filter has nil.
func (m *Machine) NICDrops() []network.Drops {
	s := m.Spec()
	drops := make([]network.Drops, len(s.NICs))
	for i, nic := range s.NICs {
		if nic.Type == specs.NICBridge {
			drops[i] = m.platform.Network.TapDrops(s.TapName(i))
		}
	}
	if first := slices.IndexFunc(s.NICs, isNAT); first >= 0 { // they share one filter
		drops[first] = m.platform.Network.NATDrops(m.guard)
	}
	return drops
}
