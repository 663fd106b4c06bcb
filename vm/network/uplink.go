package network

import (
	"fmt"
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
