package network

import (
	"fmt"
	"net/netip"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// BridgesWithUplink returns the bridges through which a guest can reach something other than
// guests. A bridge qualifies in either of two cases:
//   - It has a port that is neither a tap nor the veth of a virtual IP.
//   - The host has an address on it that is not link-local, as on a host that routes.
func BridgesWithUplink() ([]string, error) {
	links, err := retryDump(netlink.LinkList)
	if err != nil {
		return nil, fmt.Errorf("list network interfaces: %w", err)
	}
	addrs, err := retryDump(func() ([]netlink.Addr, error) { return netlink.AddrList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return nil, fmt.Errorf("list network addresses: %w", err)
	}
	hasUplink := map[int]bool{}
	for _, link := range links {
		if _, tap := link.(*netlink.Tuntap); !tap && !strings.HasPrefix(link.Attrs().Name, VIPVethNamePrefix) {
			hasUplink[link.Attrs().MasterIndex] = true
		}
	}
	for _, addr := range addrs {
		if addr.Scope != unix.RT_SCOPE_LINK {
			hasUplink[addr.LinkIndex] = true
		}
	}
	var bridges []string
	for _, link := range links {
		if link.Type() == "bridge" && hasUplink[link.Attrs().Index] {
			bridges = append(bridges, link.Attrs().Name)
		}
	}
	return bridges, nil
}

// InterfaceWithAddr returns the name of the interface that has the given address, or "" if none has.
func InterfaceWithAddr(ip netip.Addr) (string, error) {
	addrs, err := retryDump(func() ([]netlink.Addr, error) { return netlink.AddrList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return "", fmt.Errorf("list network addresses: %w", err)
	}
	for _, addr := range addrs {
		if addr.IP.Equal(ip.AsSlice()) {
			link, err := netlink.LinkByIndex(addr.LinkIndex)
			if err != nil {
				return "", fmt.Errorf("find the interface with the address %s: %w", ip, err)
			}
			return link.Attrs().Name, nil
		}
	}
	return "", nil
}

// Bridges returns the names of the host's bridges.
func Bridges() (names []string, _ error) {
	links, err := retryDump(netlink.LinkList)
	if err != nil {
		return nil, fmt.Errorf("list network interfaces: %w", err)
	}
	for _, link := range links {
		if link.Type() == "bridge" {
			names = append(names, link.Attrs().Name)
		}
	}
	return names, nil
}
