package vm

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"vmctl/vm/cloudinit"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

func guestWithAddress(address string, nic specs.NIC) specs.Spec {
	nic.Type, nic.MAC = specs.NICBridge, "52:54:00:12:34:56"
	return specs.Spec{NICs: []specs.NIC{nic.Restricted()}, CloudInit: &cloudinit.CloudInit{IP: []string{address + "/24"}}}
}

func TestAddressesAreReservedOnTheirOwnNetwork(t *testing.T) {
	private := specs.NIC{Bridge: "vmn-back", Network: "back"}
	reserved := Reservations{
		Cluster:  []netip.Addr{netip.MustParseAddr("10.0.0.1")},
		OnBridge: map[string][]specs.LinkAddress{"br1": {{Prefix: "10.1.0.1/24"}}},
	}
	reserved.AddGuest(guestWithAddress("10.0.0.5", specs.NIC{Bridge: "br0"}))
	reserved.AddGuest(guestWithAddress("10.0.20.5", specs.NIC{Bridge: "br0", VLAN: 20, IP: []string{"10.0.20.99", "10.0.21.0/24"}}))
	reserved.AddGuest(guestWithAddress("10.9.0.5", private))

	for want, s := range map[string]specs.Spec{
		"[10.0.0.1 10.0.0.5]": guestWithAddress("10.0.0.6", specs.NIC{Bridge: "br0"}),
		"[10.0.0.1]":          guestWithAddress("10.0.0.5", specs.NIC{Bridge: "br0"}),
		"[10.0.0.1 10.0.0.5 10.0.20.5 10.0.20.99]": guestWithAddress("10.0.0.1", specs.NIC{Bridge: "br0", Trunk: "20"}),
		"[10.0.0.1 10.0.20.5]":                     guestWithAddress("10.0.20.6", specs.NIC{Bridge: "br0", VLAN: 20, IP: []string{"10.0.20.99"}}),
		"[10.0.0.1 10.1.0.1]":                      guestWithAddress("10.1.0.6", specs.NIC{Bridge: "br1"}),
		"[10.9.0.5]":                               guestWithAddress("10.9.0.6", private),
		"[]":                                       guestWithAddress("10.0.0.6", specs.NIC{Bridge: "br0", AnyAddress: new(true)}),
	} {
		if got := fmt.Sprint(trafficRules(s, 0, reserved).Reserved); got != want {
			t.Errorf("%+v must not claim %s, want %s", s.NICs[0], got, want)
		}
	}
}

func TestHostsAreReservedOnlyInTheirVLAN(t *testing.T) {
	host, witness, remote := netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.0.9"), netip.MustParseAddr("192.0.2.1")
	reserved := Reservations{
		Cluster:  []netip.Addr{host, witness, remote},
		OnBridge: map[string][]specs.LinkAddress{"br0": {{Prefix: "10.0.0.1/24"}, {Prefix: "10.0.20.1/24", VLAN: 20}}},
	}

	for want, nic := range map[string]specs.NIC{
		"[10.0.0.1 10.0.0.9 192.0.2.1]":           {},
		"[10.0.20.1 192.0.2.1]":                   {VLAN: 20},
		"[192.0.2.1]":                             {VLAN: 30},
		"[10.0.0.1 10.0.0.9 10.0.20.1 192.0.2.1]": {VLAN: 30, Trunk: specs.TrunkAll},
	} {
		nic.Bridge = "br0"
		s := guestWithAddress(host.String(), nic)
		got := trafficRules(s, 0, reserved).Reserved
		if fmt.Sprint(got) != want || (len(reserved.Blocked(s)) > 0) != slices.Contains(got, host) {
			t.Errorf("%+v must not claim %s, and is blocked from %v; want %s", nic, got, reserved.Blocked(s), want)
		}
	}
}

type hostWithoutCgroups struct{ TapManager }

func (hostWithoutCgroups) CheckNATFilterSupport() error { return os.ErrPermission }

func TestNATIsRefusedWithoutAControlGroup(t *testing.T) {
	p, fake := testPlatform()
	p.Network = hostWithoutCgroups{fake}
	must(t, p.CheckPrerequisites(guestWithAddress("10.0.0.5", specs.NIC{Bridge: "br0"})))

	err := p.CheckPrerequisites(specs.Spec{NICs: []specs.NIC{specs.NIC{Type: specs.NICUser}.Restricted()}})
	if !errors.Is(err, ErrMissingPrerequisite) {
		t.Errorf("got %v", err)
	}
}

func TestNICWithoutPermissionsStaysUnfiltered(t *testing.T) {
	s := specs.Spec{NICs: []specs.NIC{{Type: specs.NICBridge, Bridge: "br0"}}}
	if got := trafficRules(s, 0, Reservations{}); !reflect.DeepEqual(got, network.Unfiltered) || s.NICNeedsFilter(0) {
		t.Errorf("it gets the rules %+v", got)
	}
}

type hostWithoutBPF struct{ TapManager }

func (hostWithoutBPF) CheckFilterSupport() error { return os.ErrPermission }

func TestNICIsRefusedWhereItCannotBeFiltered(t *testing.T) {
	p, fake := testPlatform()
	p.Network = hostWithoutBPF{fake}
	for option, nic := range map[string]specs.NIC{"trunk=all": {Type: specs.NICBridge, Bridge: "br0"}, "host-access=on": {Type: specs.NICUser}} {
		must(t, p.CheckPrerequisites(specs.Spec{NICs: []specs.NIC{nic}}))

		err := p.CheckPrerequisites(specs.Spec{NICs: []specs.NIC{nic.Restricted()}})
		if !errors.Is(err, ErrMissingPrerequisite) || !strings.Contains(err.Error(), option) {
			t.Errorf("a new NIC of type %s: %v", nic.Type, err)
		}
	}
}

// filterRecorder notes the rules with which a link comes up.
type filterRecorder struct {
	TapManager
	rules, whenConnected network.NICRules
}

func (r *filterRecorder) RepairTap(_ string, rules network.NICRules) (network.TapRepair, error) {
	r.rules = rules
	return network.TapRepair{}, nil
}

func (r *filterRecorder) SetLink(string, network.TapLinkState) error {
	r.whenConnected = r.rules
	return nil
}

func TestStandbyGetsTheCurrentRulesBeforeItConnects(t *testing.T) {
	p, _ := testPlatform()
	recorder := &filterRecorder{}
	p.Network = recorder
	s := guestWithAddress("10.0.0.5", specs.NIC{Bridge: "br0"})
	standby := NewMachine(p, s, Layout{}, nil)

	s.AllowIn = []string{"tcp:5432"}
	must(t, standby.ConnectNICs(s, nil))
	if got := fmt.Sprint(recorder.whenConnected.In.Rules); got != "[tcp:5432]" {
		t.Errorf("it was connected with the rules %s", got)
	}
}
