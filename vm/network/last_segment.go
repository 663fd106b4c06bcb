package network

import (
	"fmt"
	"math"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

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
