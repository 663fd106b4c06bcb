package specs

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"vmctl/vm/cloudinit"
)

func TestRulesAreParsed(t *testing.T) {
	for text, want := range map[string]string{
		"tcp:5432@10.0.20.0/24":             "tcp:5432@10.0.20.0/24",
		" TCP:443,80+81-90@FD00::/64,nic=1": "tcp:80-90+443@fd00::/64,nic=1",
		"udp:53@10.0.0.1/32,10.0.0.2":       "udp:53@10.0.0.1+10.0.0.2",
		"icmp@fd00::1":                      "icmp@fd00::1",
		"proto47":                           "gre",
		"proto115":                          "proto115",
		"80":                                "begin with tcp",
		"":                                  "begin with tcp",
		"tcp:":                              "use ports from",
		"tcp:0":                             "use ports from",
		"tcp:90-80":                         "use ports from",
		"tcp:65536":                         "use ports from",
		"icmp:8":                            "only tcp and udp",
		"tcp@":                              "neither an address",
		"tcp@10.0.0.5/24":                   "write 10.0.0.5 for the address, or 10.0.0.0/24",
		"tcp,nic=-1":                        "the NIC's number",
		"none,nic=0":                        "stands alone",
	} {
		rule, err := ParseRule(text)
		if (err == nil && rule.String() != want) || (err != nil && !strings.Contains(err.Error(), want)) {
			t.Errorf("%q: got %v, %v; want %q", text, rule, err, want)
		}
	}
}

func TestRuleClosesItsDirectionOnAllNICs(t *testing.T) {
	s := Spec{NICs: make([]NIC, 3), AllowIn: []string{"tcp:22,nic=0", "any,nic=2"}}
	for i, want := range []string{"{true [tcp:22,nic=0]}", "{true []}", "{false []}"} {
		if in, out := s.Firewall(i); fmt.Sprint(in) != want || out.IsFiltered {
			t.Errorf("nic %d: got %v and %v, want %s", i, in, out, want)
		}
	}
}

func TestRulesAreEnforcedOrRefused(t *testing.T) {
	for rules, want := range map[string]string{
		"tcp:22":           "with --allow-out tcp:22 --allow-out any,nic=1",
		"none":             "with --allow-out any,nic=1]",
		"none any":         "stands alone",
		"any tcp,nic=2":    "no such NIC",
		"tcp:22 any,nic=1": "[]",
	} {
		var f Problems
		Spec{NICs: []NIC{{Type: NICBridge}, {Type: NICUser}}, AllowOut: strings.Fields(rules)}.checkFirewall(&f)
		if !strings.Contains(fmt.Sprint(f), want) {
			t.Errorf("%s: got %q, want %q", rules, f, want)
		}
	}
}

func TestRulesFollowTheirNIC(t *testing.T) {
	s := Spec{NICs: make([]NIC, 2), AllowIn: []string{"tcp:1,nic=0", "tcp:2,nic=1", "icmp"}, AllowOut: []string{"any,nic=0"}}
	s = EditNICs(s, 0)
	if got := fmt.Sprint(s.AllowIn, s.AllowOut); got != "[tcp:2,nic=0 icmp] [none]" {
		t.Errorf("after the removal of the first NIC: %s", got)
	}
}

func TestStoredNICWithoutPermissionsKeepsWhatItCouldDo(t *testing.T) {
	plain, access, nat := NIC{Type: NICBridge}, NIC{Type: NICBridge, VLAN: 20}, NIC{Type: NICUser}
	if !plain.IsTrunkOfAll() || !plain.MayServeDHCP() || !plain.MayClaimAnyAddress() || access.TaggedVLANs() != nil || !nat.MayReachHost() {
		t.Error("a stored NIC has changed its meaning")
	}

	for _, n := range []NIC{plain, access, nat, plain.Restricted(), {Type: NICBridge, VLAN: 20, Trunk: TrunkAll}} {
		if again := n.Explicit().Restricted().withStoredPermissions(); !reflect.DeepEqual(again, n) {
			t.Errorf("a guest that is created from the shown form of %+v gets %+v", n, again)
		}
	}
}

func TestChangedNICKeepsItsPermissions(t *testing.T) {
	for _, test := range []struct {
		old, requested NIC
		want           string
	}{
		{NIC{}, NIC{}, "1-4094"},
		{NIC{}, NIC{VLAN: 20}, ""},
		{NIC{VLAN: 20}, NIC{}, ""},
		{NIC{VLAN: 20, Trunk: "30"}, NIC{VLAN: 21}, "30"},
		{NIC{Trunk: TrunkNone}, NIC{Trunk: "31,30"}, "30-31"},
	} {
		test.old.Type, test.requested.Type = NICBridge, NICBridge
		if got := test.requested.WithPermissionsOf(test.old).withStoredPermissions().TaggedVLANs(); got.String() != test.want {
			t.Errorf("%+v: got the VLANs %q", test, got)
		}
	}
}

func TestBlockedCloudInitIsRefused(t *testing.T) {
	const tagged = "version: 2\nethernets: {eth0: {}}\nvlans: {v: {id: 30, link: eth0}}\n"
	filtered := NIC{IP: []string{"10.0.0.5"}}
	for _, test := range []struct {
		nic    NIC
		config cloudinit.CloudInit
		want   string
	}{
		{filtered, cloudinit.CloudInit{IP: []string{"10.0.0.6/24"}}, "ip=10.0.0.6"},
		{filtered, cloudinit.CloudInit{IP: []string{"10.0.0.5/24,fd00::5/64"}}, "ip=fd00::5"},
		{filtered, cloudinit.CloudInit{IP: []string{"10.0.0.5/24"}}, "<nil>"},
		{filtered, cloudinit.CloudInit{NetworkConfig: "version: 2\nethernets: {eth0: {addresses: [10.0.0.6/24]}}"}, "ip=10.0.0.6"},
		{filtered, cloudinit.CloudInit{NetworkConfig: "version: 1\nconfig: [{type: physical, subnets: [{address: 10.0.0.6}]}]"}, "ip=10.0.0.6"},
		{filtered, cloudinit.CloudInit{NetworkConfig: "version: 2\nethernets: {eth0: {macaddress: '02:00:00:00:00:09'}}"}, "filter=off"},
		{NIC{}, cloudinit.CloudInit{IP: []string{"10.0.0.255/24"}}, "broadcast"},
		{NIC{}, cloudinit.CloudInit{IP: []string{"10.0.0.255/23"}}, "<nil>"},
		{NIC{Trunk: TrunkNone}, cloudinit.CloudInit{NetworkConfig: tagged}, "trunk=30"},
		{NIC{VLAN: 30}, cloudinit.CloudInit{NetworkConfig: tagged}, "trunk=30"},
		{NIC{Trunk: "20-30"}, cloudinit.CloudInit{NetworkConfig: tagged}, "<nil>"},
	} {
		test.nic.Type, test.nic.MAC = NICBridge, "52:54:00:00:00:01"
		s := Spec{NICs: []NIC{test.nic}, CloudInit: &test.config}
		if got := fmt.Sprint(s.CheckCloudInitPasses(Spec{})); !strings.Contains(got, test.want) {
			t.Errorf("%+v: got %q", test, got)
		}
		if err := s.CheckCloudInitPasses(s); err != nil {
			t.Errorf("an unchanged guest is refused: %v", err)
		}
	}
}
