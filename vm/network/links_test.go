package network

import (
	"fmt"
	"reflect"
	"testing"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"

	"vmctl/vm/specs"
)

func TestLinksListWhatFramesCross(t *testing.T) {
	attrs := func(index int, name string, mtu, master, parent int) netlink.LinkAttrs {
		return netlink.LinkAttrs{Index: index, Name: name, MTU: mtu, MasterIndex: master, ParentIndex: parent, NetNsID: -1}
	}
	host := linkGraph{
		&netlink.Bridge{LinkAttrs: attrs(1, "br0", 9000, 0, 0), VlanFiltering: new(true)},
		&netlink.Vlan{LinkAttrs: attrs(2, "bond0.5", 1500, 1, 3)},
		&netlink.Bond{LinkAttrs: attrs(3, "bond0", 1600, 0, 0)},
		&netlink.Device{LinkAttrs: attrs(4, "eno1", 1600, 3, 0)},
		&netlink.Tuntap{LinkAttrs: attrs(5, specs.BridgeTapName("12345678", 0), 1400, 1, 0)},
		&netlink.Tuntap{LinkAttrs: attrs(6, "tap0", 1400, 0, 0)},
		&netlink.Bridge{LinkAttrs: attrs(7, specs.PrivateBridgeName("lan"), 1500, 0, 0)},
	}
	vlans := portVLANs{2: {{Vid: 1}, {Vid: 10}, {Vid: 11}}, 5: {{Vid: 20}}}

	want := map[string]specs.Link{
		"br0": {
			Path:         []specs.Interface{{Name: "bond0", MTU: 1600}, {Name: "bond0.5", MTU: 1500}, {Name: "br0", MTU: 9000}},
			FilteredPort: "bond0.5", VLANs: []specs.VLANRange{{First: 1, Last: 1}, {First: 10, Last: 11}},
		},
		"tap0": {Path: []specs.Interface{{Name: "tap0", MTU: 1400}}},
	}
	if got := host.describe(vlans); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestAddressesKnowTheirVLAN(t *testing.T) {
	bridge := &netlink.Bridge{LinkAttrs: netlink.LinkAttrs{Index: 1, Name: "br0"}}
	host := linkGraph{bridge, &netlink.Vlan{LinkAttrs: netlink.LinkAttrs{Index: 2, ParentIndex: 1}, VlanId: 20}}
	var all []netlink.Addr
	for i, text := range []string{"10.0.0.1/24", "10.0.20.1/24", "10.9.0.1/24"} {
		address, _ := netlink.ParseAddr(text)
		address.LinkIndex = i + 1
		all = append(all, *address)
	}

	for pvid, want := range []string{"[{10.0.0.1/24 0} ", "[{10.0.0.1/24 0} {10.0.0.1/24 1} ", "[{10.0.0.1/24 2} "} {
		bridge.VlanFiltering = new(pvid > 0)
		got := host.addressesOn("br0", all, portVLANs{1: {{Flags: nl.BRIDGE_VLAN_INFO_PVID, Vid: uint16(pvid)}}})
		if fmt.Sprint(got) != want+"{10.0.20.1/24 20}]" {
			t.Errorf("with the PVID %d: %v", pvid, got)
		}
	}
}
