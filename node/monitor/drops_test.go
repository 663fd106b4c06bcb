package monitor

import (
	"strings"
	"testing"

	"vmctl/node/records"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

func nothingTyped() records.NICRequests { return nil }

func TestDropByATypedOptionIsNoEvent(t *testing.T) {
	nic := specs.NIC{Bridge: "br0", MAC: "52:54:00:00:00:01"}.Restricted()
	requests := func() records.NICRequests { return records.NICRequests{nic.MAC: {Typed: []string{"trunk"}}} }

	got := reportedDrops{}.add(specs.Spec{NICs: []specs.NIC{nic}}, []network.Drops{{network.DropVLAN: 1, network.DropDHCPServer: 1}}, requests)
	if len(got) != 1 || !strings.Contains(got[0], "dhcp-server=on") {
		t.Errorf("got %q", got)
	}
}

func TestFirstDropByADefaultNamesItsOption(t *testing.T) {
	plain := specs.NIC{Bridge: "br0", MAC: "52:54:00:00:00:01"}.Restricted()
	trunk := specs.NIC{Bridge: "br0", MAC: "52:54:00:00:00:02", Trunk: "20"}.Restricted()
	spec := specs.Spec{Name: "web", NICs: []specs.NIC{plain, trunk}}
	reported := reportedDrops{}

	drops := []network.Drops{{network.DropVLAN: 1, network.DropInbound: 9}, {network.DropVLAN: 1}}
	if got := reported.add(spec, drops, nothingTyped); len(got) != 1 || !strings.Contains(got[0], "`vmctl vm nic set web 0 trunk=all`") {
		t.Errorf("the first drops: %q", got)
	}

	drops = []network.Drops{{network.DropVLAN: 5}, {network.DropDHCPServer: 1}}
	if got := reported.add(spec, drops, nothingTyped); len(got) != 1 || !strings.Contains(got[0], "`vmctl vm nic set web 1 dhcp-server=on`") {
		t.Errorf("further drops: %q", got)
	}
}

func TestHostAccessIsAdvisedForAllNATNICs(t *testing.T) {
	nat := specs.NIC{Type: specs.NICUser}.Restricted()
	got := reportedDrops{}.add(specs.Spec{Name: "web", NICs: []specs.NIC{nat, nat}}, []network.Drops{{network.DropHost: 1}, nil}, nothingTyped)
	if len(got) != 1 || !strings.Contains(got[0], "each of its NICs behind NAT host-access=on") {
		t.Errorf("got %q", got)
	}
}
