package network

import (
	"errors"
	"fmt"
	"math"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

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

// SinceLastSegment returns how long ago any established TCP connection of this host last received data or an
// acknowledgement from one of the addresses. Without such a connection, it returns the longest duration.
func SinceLastSegment(from []netip.Addr) (time.Duration, error) {
	since := time.Duration(math.MaxInt64)
	for _, family := range []uint8{unix.AF_INET, unix.AF_INET6} { // a wildcard listener accepts IPv4 on IPv6 sockets
		sockets, err := netlink.SocketDiagTCPInfo(family)
		if err != nil && family == unix.AF_INET { // the kernel may lack IPv6
			return 0, fmt.Errorf("list the TCP connections: %w", err)
		}
		for _, s := range sockets {
			remote, _ := netip.AddrFromSlice(s.InetDiagMsg.ID.Destination)
			if s.InetDiagMsg.State == netlink.TCP_ESTABLISHED && s.TCPInfo != nil && slices.Contains(from, remote.Unmap()) {
				since = min(since, time.Duration(min(s.TCPInfo.Last_data_recv, s.TCPInfo.Last_ack_recv))*time.Millisecond)
			}
		}
	}
	return since, nil
}

// maxDumpAttempts limits the retries of a netlink dump that keeps being interrupted.
const maxDumpAttempts = 20

// retryDump repeats a netlink dump that a concurrent change interrupted, since such a dump may also
// omit unrelated entries. After maxDumpAttempts it returns the last result without an error.
func retryDump[T any](list func() ([]T, error)) (all []T, err error) {
	for range maxDumpAttempts {
		if all, err = list(); !errors.Is(err, netlink.ErrDumpInterrupted) {
			return all, err
		}
	}
	return all, nil
}

// removeLink deletes a link if it exists.
func removeLink(name string) error {
	link, err := netlink.LinkByName(name)
	if err == nil {
		err = netlink.LinkDel(link)
	}
	if isLinkNotFound(err) {
		return nil
	}
	return err
}

func isLinkNotFound(err error) bool {
	var notFound netlink.LinkNotFoundError
	return errors.As(err, &notFound) || errors.Is(err, unix.ENODEV)
}

// disableIPv6 stops the host from sending IPv6 traffic on a port.
func disableIPv6(port string) {
	_ = os.WriteFile("/proc/sys/net/ipv6/conf/"+port+"/disable_ipv6", []byte("1"), 0) // the kernel may lack IPv6
}
