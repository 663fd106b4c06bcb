package network

import (
	"net"
	"slices"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"vmctl/vm/specs"
)

// A bridge with only guests has no uplink until it gets a NIC or a host address.
func TestBridgesWithUplink(t *testing.T) {
	enterNewNetns(t)
	expect := func(when string, want ...string) {
		t.Helper()
		if got, err := BridgesWithUplink(); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s: %q, %v; want %q", when, got, err, want)
		}
	}
	expect("empty")
	if err := AttachTap(specs.BridgeTapName(testUUID, 0), "br0", testMAC, 1); err != nil {
		t.Fatal(err)
	}
	expect("with a guest")
	if err := netlink.LinkAdd(&netlink.Veth{LinkAttrs: netlink.LinkAttrs{Name: "eth0"}, PeerName: "far0"}); err != nil {
		t.Fatal(err)
	}
	nic, bridge := mustLink(t, "eth0"), mustLink(t, "br0")
	if err := netlink.LinkSetMaster(nic, bridge); err != nil {
		t.Fatal(err)
	}
	expect("with a nic", "br0")
	if err := netlink.LinkSetNoMaster(nic); err != nil {
		t.Fatal(err)
	}
	expect("without it again")
	addr, err := netlink.ParseAddr("192.168.1.10/24")
	if err != nil {
		t.Fatal(err)
	}
	if err := netlink.AddrAdd(bridge, addr); err != nil {
		t.Fatal(err)
	}
	expect("with an address", "br0")
}

func TestBridgeCarriers(t *testing.T) {
	attrs := func(index int, name string, master int, carrier bool) netlink.LinkAttrs {
		a := netlink.LinkAttrs{Index: index, Name: name, MasterIndex: master, Flags: net.FlagUp, NetNsID: -1}
		if carrier {
			a.RawFlags = unix.IFF_LOWER_UP
		}
		return a
	}
	nic := func(index int, name string, master int, carrier bool) netlink.Link {
		return &netlink.Device{LinkAttrs: attrs(index, name, master, carrier)}
	}
	vlan := func(parent int) netlink.Link {
		a := attrs(9, "vlan10", 1, true)
		a.ParentIndex = parent
		return &netlink.Vlan{LinkAttrs: a}
	}
	bond := func(master int) netlink.Link { return &netlink.Bond{LinkAttrs: attrs(5, "bond0", master, true)} }
	for name, c := range map[string]struct {
		links linkGraph
		down  string
	}{
		"only guests":      {nil, ""},
		"a NIC":            {linkGraph{nic(3, "eth0", 1, true)}, ""},
		"a pulled cable":   {linkGraph{nic(3, "eth0", 1, false)}, "eth0 has no carrier"},
		"one of two ports": {linkGraph{nic(3, "eth0", 1, false), nic(4, "eth1", 1, true)}, ""},
		"a disabled NIC": {
			linkGraph{&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: 3, Name: "eth0", MasterIndex: 1}}}, "eth0 is administratively down",
		},
		"a container beside the NIC": {linkGraph{nic(3, "eth0", 1, false), &netlink.Veth{LinkAttrs: attrs(4, "veth1", 1, true)}}, "eth0 has no carrier"},
		"half a bond":                {linkGraph{bond(1), nic(3, "eth0", 5, false), nic(4, "eth1", 5, true)}, ""},
		"a VLAN on a dead bond": {
			linkGraph{vlan(5), bond(0), nic(3, "eth0", 5, false), nic(4, "eth1", 5, false)}, "eth0 has no carrier, eth1 has no carrier",
		},
		"a VLAN on another bridge": {
			linkGraph{vlan(6), &netlink.Bridge{LinkAttrs: attrs(6, "trunk", 0, true)}, nic(3, "eth0", 6, false)}, "eth0 has no carrier",
		},
	} {
		links := append(c.links, &netlink.Bridge{LinkAttrs: attrs(1, "br0", 0, true)}, &netlink.Tuntap{LinkAttrs: attrs(2, "vmc12345678n0", 1, true)})
		if got := links.bridgeCarriers()["br0"]; got.Down != c.down || (len(got.Ports) == 0) != (c.links == nil) {
			t.Errorf("%s: %+v, want %q", name, got, c.down)
		}
	}
}
