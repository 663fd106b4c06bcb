package network

import (
	"cmp"
	"fmt"
	"net"
	"slices"

	"github.com/vishvananda/netlink"
)

// ServicePort begins the names of ports that Cable makes.
const ServicePort = "vms-"

// Cable gives a namespace an eth0 with this address, which leads to a new port of a bridge.
func Cable(port, bridge string, namespace int, mac net.HardwareAddr) error {
	master, err := findBridge(bridge)
	if err != nil {
		return err
	}
	if left, err := netlink.LinkByName(port); err == nil {
		_ = netlink.LinkDel(left) // an earlier agent's, which the kernel is about to remove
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
