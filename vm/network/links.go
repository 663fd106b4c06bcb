package network

import (
	"fmt"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// Links describes the bridges and taps that the administrator has created on this host, by name.
func Links() (map[string]specs.Link, error) {
	links, err := retryDump(netlink.LinkList)
	if err != nil {
		return nil, fmt.Errorf("list network interfaces: %w", err)
	}

	var vlans portVLANs
	if slices.ContainsFunc(links, filtersVLANs) {
		vlans, err = netlink.BridgeVlanList()
		if err != nil {
			return nil, fmt.Errorf("list the VLANs of bridge ports: %w", err)
		}
	}
	addresses, err := retryDump(func() ([]netlink.Addr, error) { return netlink.AddrList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return nil, fmt.Errorf("list network addresses: %w", err)
	}

	described := linkGraph(links).describe(vlans)
	for name, link := range described {
		link.Addresses = linkGraph(links).addressesOn(name, addresses, vlans)
		described[name] = link
	}
	return described, nil
}

// addressesOn returns the host's lasting addresses on a link and on its VLAN interfaces.
func (g linkGraph) addressesOn(name string, all []netlink.Addr, ports portVLANs) (addresses []specs.LinkAddress) {
	at := slices.IndexFunc(g, func(link netlink.Link) bool { return link.Attrs().Name == name })
	index := g[at].Attrs().Index
	vlans := map[int][]int{index: {0}} // by interface index
	for _, link := range g {
		vlan, isVLAN := link.(*netlink.Vlan)
		if isVLAN && vlan.ParentIndex == index {
			vlans[vlan.Index] = []int{vlan.VlanId}
		}
	}

	if filtersVLANs(g[at]) {
		for _, own := range ports[int32(index)] {
			if own.PortVID() {
				vlans[index] = []int{int(own.Vid)}
			}
		}
		for link, ids := range vlans {
			if ids[0] == 1 { // it carries the untagged frames of the guests' ports
				vlans[link] = []int{0, 1}
			}
		}
	}

	for _, address := range all {
		isTemporary := address.IP.To4() == nil && address.Flags&unix.IFA_F_TEMPORARY != 0
		if isTemporary {
			continue
		}
		for _, vlan := range vlans[address.LinkIndex] {
			addresses = append(addresses, specs.LinkAddress{Prefix: address.IPNet.String(), VLAN: vlan})
		}
	}
	return addresses
}

// portVLANs holds the VLANs of bridge ports, by interface index.
type portVLANs map[int32][]*nl.BridgeVlanInfo

func filtersVLANs(link netlink.Link) bool {
	bridge, isBridge := link.(*netlink.Bridge)
	return isBridge && bridge.VlanFiltering != nil && *bridge.VlanFiltering
}

func (g linkGraph) describe(vlans portVLANs) map[string]specs.Link {
	described := map[string]specs.Link{}
	for _, link := range g {
		name := link.Attrs().Name
		_, isTap := link.(*netlink.Tuntap)
		isOurs := isPrivate(name) || managedTapPattern.MatchString(name) || strings.HasPrefix(name, trunkPrefix)
		if isOurs || (!isTap && link.Type() != "bridge") {
			continue
		}

		offered := specs.Link{Path: g.path(link, 0)}
		ports := g.lower(link)
		if filtersVLANs(link) && len(ports) > 0 {
			offered.FilteredPort = ports[0].Attrs().Name
			offered.VLANs = vlans.rangesOf(ports)
		}
		described[name] = offered
	}
	return described
}

// path lists link after the interfaces below it, because a VLAN cannot have a larger MTU than its parent.
func (g linkGraph) path(link netlink.Link, depth int) (path []specs.Interface) {
	if depth < maxStackDepth && link.Type() != "bond" { // a bond sets the MTU of its members
		for _, lower := range g.lower(link) {
			path = append(path, g.path(lower, depth+1)...)
		}
	}
	return append(path, specs.Interface{Name: link.Attrs().Name, MTU: link.Attrs().MTU})
}

// rangesOf returns the VLANs that at least one of the ports carries.
func (v portVLANs) rangesOf(ports []netlink.Link) (ranges []specs.VLANRange) {
	var ids []int
	for _, port := range ports {
		for _, vlan := range v[int32(port.Attrs().Index)] {
			ids = append(ids, int(vlan.Vid))
		}
	}
	slices.Sort(ids)

	for _, id := range ids {
		last := len(ranges) - 1
		if last >= 0 && id <= ranges[last].Last+1 {
			ranges[last].Last = id
		} else {
			ranges = append(ranges, specs.VLANRange{First: id, Last: id})
		}
	}
	return ranges
}
