package network

import (
	"net/netip"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// NeighbourIPs returns the IP addresses that the host's neighbour (ARP and NDP) table has for a MAC
// address. The table has none for a guest that has not exchanged packets with the host.
func NeighbourIPs(mac string) (addresses []netip.Addr) {
	list, err := retryDump(func() ([]netlink.Neigh, error) { return netlink.NeighList(0, unix.AF_UNSPEC) })
	if err != nil {
		return nil
	}
	for _, n := range list {
		address, ok := netip.AddrFromSlice(n.IP)
		if ok && strings.EqualFold(n.HardwareAddr.String(), mac) && n.State&(unix.NUD_FAILED|unix.NUD_INCOMPLETE) == 0 {
			addresses = append(addresses, address.Unmap())
		}
	}
	return addresses
}
