package node

import (
	"fmt"
	"net/netip"
	"slices"

	"vmctl/node/transport"
)

// maxUplinkTargets limits the addresses that are probed for one bridge, each once a second.
const maxUplinkTargets = 4

// uplinkTargets parses the setting uplink-check, which maps a bridge to a list of IP addresses.
func uplinkTargets(setting map[string]transport.AddrList) (map[string][]netip.Addr, error) {
	targets := map[string][]netip.Addr{}
	for bridge, list := range setting {
		if n := len(list.Addrs()); n == 0 || n > maxUplinkTargets {
			return nil, fmt.Errorf("uplink-check: bridge %s has %d addresses: give 1 to %d", bridge, n, maxUplinkTargets)
		}
		for _, text := range list.Addrs() {
			addr, err := netip.ParseAddr(text)
			if err != nil || addr.IsUnspecified() || addr.IsLoopback() || addr.IsMulticast() {
				return nil, fmt.Errorf("uplink-check: bridge %s: %q is not the IP address of another machine, such as the router's 192.168.1.1", bridge, text)
			}
			targets[bridge] = append(targets[bridge], addr.Unmap().WithZone(""))
		}
	}
	return targets, nil
}

// usedBridges returns the bridges of the guests that should run, on either node.
func (n *Node) usedBridges() (bridges []string) {
	for _, g := range n.guests.List() {
		if now := g.State(); now.ShouldRun() {
			bridges = append(bridges, now.Record().Spec.Bridges()...)
		}
	}
	slices.Sort(bridges)
	return slices.Compact(bridges)
}
