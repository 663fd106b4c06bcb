package network

import (
	"cmp"
	"fmt"
	"net"
	"slices"

	"github.com/vishvananda/netlink"
)

// ServicePortPrefix is the name prefix of the bridge ports that AttachNamespace creates for
// services.
const ServicePort = "vms-"

// AttachNamespace connects a network namespace to a bridge with a veth pair. The bridge end is
// named port; the namespace end is eth0 and has the given MAC address.
func Cable(port, bridge string, namespace int, mac net.HardwareAddr) error {
	master, err := findBridge(bridge)
	if err != nil {
		return err
	}
	if left, err := netlink.LinkByName(port); err == nil {
		_ = netlink.LinkDel(left) // left by an earlier agent; the kernel is about to remove it
	}
	own := slices.Concat(net.HardwareAddr{0xfe}, mac[1:])
	err = netlink.LinkAdd(&netlink.Veth{
		LinkAttrs: netlink.LinkAttrs{Name: port, MTU: master.Attrs().MTU}, PeerName: "eth0", PeerHardwareAddr: mac, PeerNamespace: netlink.NsFd(namespace),
	})
	if err == nil {
		hush(port)
		err = cmp.Or(keepAddress(master, own), join(port, master, own))
	}
	if err != nil {
		return fmt.Errorf("attach %s to bridge %s: %w", port, bridge, err)
	}
	return nil
}
