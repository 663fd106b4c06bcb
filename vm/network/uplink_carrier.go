package network

import (
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// BridgeCarrier describes the ports through which a bridge reaches the LAN.
type BridgeCarrier struct {
	// Ports names those ports. It is empty for a bridge that is routed or connects only guests.
	Ports []string
	// Virtual is set if the ports are veths, which come and go with containers.
	Virtual bool
	// Down says why none of the ports works, and names the interfaces. It is empty if one works or
	// if there are none.
	Down string
}

// BridgeCarriers returns the carrier of each bridge of this host, by name.
func BridgeCarriers() (map[string]BridgeCarrier, error) {
	links, err := retryDump(netlink.LinkList)
	if err != nil {
		return nil, fmt.Errorf("list network interfaces: %w", err)
	}
	return linkGraph(links).bridgeCarriers(), nil
}

// linkGraph holds a host's interfaces, which are stacked as bridges, bonds and VLANs.
type linkGraph []netlink.Link

func (g linkGraph) bridgeCarriers() map[string]BridgeCarrier {
	carriers := map[string]BridgeCarrier{}
	for _, link := range g {
		if link.Type() != "bridge" {
			continue
		}
		carrier := BridgeCarrier{Down: strings.Join(g.faults(link, 0), ", ")}
		for _, port := range g.lower(link) {
			carrier.Ports, carrier.Virtual = append(carrier.Ports, port.Attrs().Name), port.Type() == "veth"
		}
		carriers[link.Attrs().Name] = carrier
	}
	return carriers
}

// maxStackDepth is the kernel's limit for stacked interfaces (MAX_NEST_DEV).
const maxStackDepth = 8

// faults returns why link cannot reach the LAN, or nil if it can. It looks through stacked
// interfaces, because their own carrier can mislead: a bridge keeps its carrier while it has a tap,
// and a bond without link monitoring always keeps it.
func (g linkGraph) faults(link netlink.Link, depth int) (faults []string) {
	attrs := link.Attrs()
	if attrs.Flags&net.FlagUp == 0 {
		return []string{attrs.Name + " is administratively down"}
	}
	if depth < maxStackDepth {
		for _, lower := range g.lower(link) {
			found := g.faults(lower, depth+1)
			if found == nil {
				faults = nil
				break
			}
			faults = append(faults, found...)
		}
	}
	if faults == nil && link.Type() != "bridge" && attrs.RawFlags&unix.IFF_LOWER_UP == 0 {
		return []string{attrs.Name + " has no carrier"}
	}
	return faults
}

// lower returns the interfaces through which link reaches the LAN: the parent of a VLAN, the members
// of a bond, or the ports of a bridge that do not lead to guests.
func (g linkGraph) lower(link netlink.Link) (lower []netlink.Link) {
	attrs := link.Attrs()
	// The parent index of a veth is its other end, and that of an interface from another network
	// namespace is meaningless here.
	hasParent := slices.Contains([]string{"vlan", "macvlan"}, link.Type()) && attrs.NetNsID < 0
	var veths []netlink.Link
	for _, other := range g {
		_, tap := other.(*netlink.Tuntap)
		switch a := other.Attrs(); {
		case hasParent && a.Index == attrs.ParentIndex:
			lower = append(lower, other)
		case a.MasterIndex != attrs.Index || tap || strings.HasPrefix(a.Name, VIPVethNamePrefix):
		case other.Type() == "veth":
			veths = append(veths, other)
		default:
			lower = append(lower, other)
		}
	}
	if len(lower) == 0 { // beside a NIC, a veth leads to a container; alone, it is the uplink of a host in a container
		return veths
	}
	return lower
}
