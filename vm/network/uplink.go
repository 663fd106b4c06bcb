package network

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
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

// Probe reports whether target answers through a bridge within timeout. It sends an ICMP echo request.
// If the host has no IPv4 address on the bridge, it sends an ARP probe instead, which needs none.
// An error means that the probe could not be made, and says nothing about the uplink.
func Probe(ctx context.Context, bridge string, target netip.Addr, timeout time.Duration) (answered bool, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("probe %s through %s: %w", target, bridge, err)
		}
	}()
	device, err := net.InterfaceByName(bridge)
	if err != nil {
		return false, err
	}
	addrs, err := device.Addrs()
	if err != nil {
		return false, err
	}
	hasIPv4 := slices.ContainsFunc(addrs, func(a net.Addr) bool { n, ok := a.(*net.IPNet); return ok && n.IP.To4() != nil })
	if target.Is4() && !hasIPv4 {
		return probeARP(device, target, time.Now().Add(timeout))
	}
	return probeEcho(ctx, bridge, target, time.Now().Add(timeout))
}

func probeEcho(ctx context.Context, bridge string, target netip.Addr, deadline time.Time) (bool, error) {
	network, request, reply := "ip4:1", icmp.Type(ipv4.ICMPTypeEcho), icmp.Type(ipv4.ICMPTypeEchoReply)
	if target.Is6() {
		network, request, reply = "ip6:58", ipv6.ICMPTypeEchoRequest, ipv6.ICMPTypeEchoReply
	}
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) error {
		var bindErr error
		err := raw.Control(func(fd uintptr) { bindErr = unix.BindToDevice(int(fd), bridge) })
		return errors.Join(err, bindErr)
	}}
	conn, err := config.ListenPacket(ctx, network, "")
	if err != nil {
		return false, err
	}
	defer conn.Close()
	nonce := []byte(rand.Text())
	packet, err := (&icmp.Message{Type: request, Body: &icmp.Echo{ID: os.Getpid() & 0xffff, Data: nonce}}).Marshal(nil)
	if err = errors.Join(err, conn.SetDeadline(deadline)); err != nil {
		return false, err
	}
	if _, err := conn.WriteTo(packet, &net.IPAddr{IP: target.AsSlice(), Zone: bridge}); err != nil {
		return false, nil // there is no route, as when the bridge has no carrier
	}
	for buffer := make([]byte, 256); ; {
		n, _, err := conn.ReadFrom(buffer)
		if err != nil {
			return false, nil
		}
		if message, err := icmp.ParseMessage(reply.Protocol(), buffer[:n]); err == nil && message.Type == reply && bytes.HasSuffix(buffer[:n], nonce) {
			return true, nil
		}
	}
}

func probeARP(device *net.Interface, target netip.Addr, deadline time.Time) (bool, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return false, err
	}
	socket := os.NewFile(uintptr(fd), "ARP")
	defer socket.Close()
	if err := errors.Join(bindARP(fd, device.Index), socket.SetDeadline(deadline)); err != nil {
		return false, err
	}
	if _, err := socket.Write(arpRequest(device.HardwareAddr, make([]byte, 4), target.AsSlice())); err != nil {
		return false, nil // the bridge is down
	}
	for frame := make([]byte, 64); ; {
		n, err := socket.Read(frame)
		if err != nil {
			return false, nil
		}
		if n >= 42 && bytes.Equal(frame[28:32], target.AsSlice()) { // the sender's address
			return true, nil
		}
	}
}

// bindARP makes a packet socket receive the ARP frames of one interface.
func bindARP(fd, interfaceIndex int) error {
	return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: binary.NativeEndian.Uint16([]byte{8, 6}), Ifindex: interfaceIndex})
}

// arpRequest returns a broadcast frame that asks who has the IPv4 address target.
func arpRequest(mac net.HardwareAddr, sender, target []byte) []byte {
	return slices.Concat(bytes.Repeat([]byte{0xff}, 6), mac, []byte{8, 6, 0, 1, 8, 0, 6, 4, 0, 1}, mac, sender, make([]byte, 6), target)
}
