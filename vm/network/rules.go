package network

import (
	"errors"
	"fmt"
	"hash/maphash"
	"net"
	"net/netip"
	"os"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// InjectedFrameMark is the skb mark of frames that vmctl injects into a guest. They bypass the NIC's rules.
const InjectedFrameMark = 0x766d63

// NICRules say what a NIC may send and receive. They are attached to the tap itself, so they survive a firewall reload and
// need no bridge settings.
type NICRules struct {
	MAC              string   // the NIC's address
	SourceMACFilter  string   // specs.FilterMAC drops frames with any other source MAC
	AllowedSourceIPs []string // allowed source addresses and networks; if any, implies specs.FilterMAC

	VLAN     int          // the VLAN of the guest's untagged frames; 0 leaves them untagged
	Trunk    specs.Ranges // the VLANs that the guest may use with one 802.1Q tag
	TrunkAll bool         // the guest may use any tags; Trunk then only says what a bridge that filters VLANs lets through

	ServesDHCP bool // the guest may hand out addresses and routes
	// If GuardsClaims is set, the guest must not claim the Reserved addresses in ARP or neighbour discovery.
	GuardsClaims bool
	Reserved     []netip.Addr

	In, Out specs.Policy
}

// Unfiltered are the rules that let everything pass.
var Unfiltered = NICRules{TrunkAll: true, ServesDHCP: true}

func (r NICRules) filtersSource() bool {
	return r.SourceMACFilter == specs.FilterMAC || len(r.AllowedSourceIPs) > 0
}

func (r NICRules) hasFirewall() bool { return r.In.IsFiltered || r.Out.IsFiltered }

func (r NICRules) policy(d direction) specs.Policy {
	if d == inbound {
		return r.In
	}
	return r.Out
}

// guardsLink reports whether the guest is kept from misleading its neighbours.
func (r NICRules) guardsLink() bool { return !r.ServesDHCP || r.GuardsClaims }

func (r NICRules) needsFilter() bool {
	return r.VLAN != 0 || !r.TrunkAll || r.filtersSource() || r.guardsLink() || r.hasFirewall()
}

// fingerprintSeed differs in each process, so that a new agent replaces the programs of the former, which may be another version.
var fingerprintSeed = maphash.MakeSeed()

// fingerprint returns ten characters that identify the input of a program.
func fingerprint(input any) string {
	return fmt.Sprintf("%010x", maphash.String(fingerprintSeed, fmt.Sprint(input))>>24)
}

// PrepareTap makes ownerUID the owner of a tap, so that QEMU can open it, and applies the rules.
// It ends a diversion or a cutoff that an earlier run of the guest has left. The tap must not be open.
func (r NICRules) PrepareTap(tap string, ownerUID int) error {
	if err := RemoveTapCutoff(tap); err != nil {
		return err
	}
	isManaged := managedTapPattern.MatchString(tap)
	if !isManaged {
		link, err := netlink.LinkByName(tap)
		if err != nil || !hasOwner(link) {
			return err // a tap without an owner can be opened by anyone
		}
	}
	// Ignore EINVAL: in a container, ownerUID may not be a valid user. QEMU then runs without a
	// sandbox and does not need to own the tap.
	if err := withExistingTap(tap, func(fd int) error { return unix.IoctlSetInt(fd, unix.TUNSETOWNER, ownerUID) }); err != nil && !errors.Is(err, unix.EINVAL) {
		return fmt.Errorf("make QEMU the owner of tap %s: %w", tap, err)
	}
	if err := EndDiversion(tap); err != nil || !isManaged {
		return err
	}
	return r.Apply(tap)
}

// hasOwner reports whether a tap is restricted to one user. It returns true if the owner cannot be
// read.
func hasOwner(link netlink.Link) bool {
	owner, err := os.ReadFile("/sys/class/net/" + link.Attrs().Name + "/owner")
	return err != nil || strings.TrimSpace(string(owner)) != "-1"
}

// Apply installs the rules on a tap, unless it has them already. Each frame meets either the former rules or these. The drop
// counters and the tables of flows and connections are kept.
func (r NICRules) Apply(tap string) error {
	defer lockTap(tap).Unlock()

	link, err := netlink.LinkByName(tap)
	if err == nil {
		heldTables.Delete(tap) // they may be those of an earlier tap
		err = r.applyTo(link)
	}
	if err != nil {
		return fmt.Errorf("install the traffic filter on tap %s: %w; see `vmctl doctor`", tap, err)
	}
	return nil
}

func (r NICRules) applyTo(link netlink.Link) error {
	ingress, egress, err := listFilters(link)
	if err != nil {
		return err
	}

	name := filterName + "-" + fingerprint(r)
	from, to := ingress[rulesHandle], egress[rulesHandle]
	isCurrent := from != nil && to != nil && from.Name == name+"-from" && to.Name == name+"-to"
	if isCurrent || (from == nil && to == nil && !r.needsFilter()) {
		return nil
	}

	if err := r.install(link, name, programIDs(from, to)); err != nil {
		return err
	}
	if from == nil && ingress[divertHandle] != nil { // the rules have just got ahead of it
		if err := restartDiversion(link); err != nil {
			return err
		}
	}
	return r.AddBridgeVLANs(link.Attrs().Name)
}

func programIDs(filters ...*netlink.BpfFilter) (ids []ebpf.ProgramID) {
	for _, filter := range filters {
		if filter != nil {
			ids = append(ids, ebpf.ProgramID(filter.Id))
		}
	}
	return ids
}

// install attaches both programs. They inherit the maps of their predecessors.
func (r NICRules) install(link netlink.Link, name string, predecessors []ebpf.ProgramID) error {
	source := filterSource{NICRules: r}
	var err error
	if r.filtersSource() {
		source.mac, err = net.ParseMAC(r.MAC)
		if err != nil {
			return err
		}
	}
	source.sources, err = specs.ParseIPFilter(r.AllowedSourceIPs)
	if err != nil {
		return err
	}

	source.drops, err = inheritMap(dropsMap, predecessors)
	if err != nil {
		return explainDenial(err)
	}
	defer source.drops.Close()
	source.table, err = r.newTable()
	if err != nil {
		return err
	}
	defer source.table.Close()
	source.connections, err = inheritConnectionTables(link.Attrs().Name, predecessors)
	if err != nil {
		return err
	}
	if r.hasFirewall() {
		source.flows, err = inheritMap(flowsMap, predecessors)
		if err != nil {
			return err
		}
		defer source.flows.Close()
	}

	to := filterAt(link, netlink.HANDLE_MIN_EGRESS, rulesPriority, rulesHandle)
	to.Name = name + "-to"
	if err := installFilter(netlink.FilterReplace, link, to, source.compile(inbound)); err != nil {
		return err
	}
	from := filterAt(link, netlink.HANDLE_MIN_INGRESS, rulesPriority, rulesHandle)
	from.Name = name + "-from"
	return installFilter(netlink.FilterReplace, link, from, source.compile(outbound))
}

// AddBridgeVLANs adds the NIC's VLANs to the tap's bridge port. The bridge drops this setting when
// the tap is detached.
func (r NICRules) AddBridgeVLANs(tap string) error {
	vlans := append(specs.Ranges{{First: uint16(r.VLAN), Last: uint16(r.VLAN)}}, r.Trunk...)
	link, err := netlink.LinkByName(tap)
	for _, v := range vlans {
		if r.VLAN == 0 {
			v.First = max(v.First, 2) // VLAN 1 carries the port's untagged frames
		}

		switch {
		case err != nil || link.Attrs().MasterIndex == 0:
		case v.First == v.Last:
			err = netlink.BridgeVlanAdd(link, v.First, false, false, false, true)
		case v.First < v.Last:
			err = netlink.BridgeVlanAddRange(link, v.First, v.Last, false, false, false, true)
		}
	}
	if errors.Is(err, unix.EOPNOTSUPP) {
		return nil // this kernel has no bridge VLAN filtering
	}
	return err
}
