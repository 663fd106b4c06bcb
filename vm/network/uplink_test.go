package network

import (
	"slices"
	"testing"

	"github.com/vishvananda/netlink"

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
	expect("with a card", "br0")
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
