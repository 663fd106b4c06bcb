package network

import (
	"cmp"
	"fmt"
	"net"
	"slices"

	"github.com/vishvananda/netlink"
)

// VIPVethNamePrefix is the name prefix of the veth ports that connect the network namespace of a
// virtual IP to a bridge.
const VIPVethNamePrefix = "vms-"

// attachNamespace connects a network namespace to a bridge with a veth pair. The bridge end is
// named port; the namespace end is eth0 and has the given MAC address.
func attachNamespace(port, bridge string, namespace int, mac net.HardwareAddr) error {
	master, err := findBridge(bridge)
	if err != nil {
		return err
	}
	if stale, err := netlink.LinkByName(port); err == nil {
		_ = netlink.LinkDel(stale) // left by an earlier agent; the kernel is about to remove it
	}
	portMAC := slices.Concat(net.HardwareAddr{0xfe}, mac[1:])
	err = netlink.LinkAdd(&netlink.Veth{
		LinkAttrs: netlink.LinkAttrs{Name: port, MTU: master.Attrs().MTU}, PeerName: "eth0", PeerHardwareAddr: mac, PeerNamespace: netlink.NsFd(namespace),
	})
	if err == nil {
		disableIPv6(port)
		err = cmp.Or(pinBridgeMAC(master, portMAC), joinBridge(port, master, portMAC))
	}
	if err != nil {
		return fmt.Errorf("attach %s to bridge %s: %w", port, bridge, err)
	}
	return nil
}
