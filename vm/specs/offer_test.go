package specs

import (
	"strings"
	"testing"
)

func TestShortfall(t *testing.T) {
	bridge := func(link Link) Offer { return Offer{Links: map[string]Link{"br0": link}} }
	path := func(port, own int) []Interface { return []Interface{{"eno1", port}, {"br0", own}} }
	plain, jumbo := bridge(Link{Path: path(1500, 1500)}), bridge(Link{Path: path(9000, 9000)})
	filtering := bridge(Link{Path: path(1500, 1500), FilteredPort: "eno1", VLANs: []VLANRange{{1, 1}, {10, 19}}})
	onVLAN := func(vlan int) Spec {
		return Spec{NICs: []NIC{{Type: NICUser}, {Type: NICBridge, Bridge: "br0", VLAN: vlan}}}
	}
	tap := func(mtu int) Offer { return Offer{Links: map[string]Link{"tap0": {Path: []Interface{{"tap0", mtu}}}}} }

	for name, c := range map[string]struct {
		spec          Spec
		here, there   Offer
		says          string
		preventsStart bool
	}{
		"a smaller MTU":            {onVLAN(0), jumbo, plain, "on node b, run `ip link set dev eno1 mtu 9000 && ip link set dev br0 mtu 9000`", false},
		"a port with a small MTU":  {onVLAN(0), jumbo, bridge(Link{Path: path(1500, 9000)}), "run `ip link set dev eno1 mtu 9000`", false},
		"a larger MTU":             {onVLAN(0), plain, jumbo, "", false},
		"a tap with a smaller MTU": {Spec{NICs: []NIC{{Type: NICTap, Tap: "tap0"}}}, tap(9000), tap(1500), "`ip link set dev tap0 mtu 9000`", false},
		"an unknown host":          {onVLAN(20), jumbo, Offer{}, "", false},
		"a filtered VLAN":          {onVLAN(20), plain, filtering, "`bridge vlan add dev eno1 vid 20`", false},
		"an admitted VLAN":         {onVLAN(19), plain, filtering, "", false},
		"a VLAN filtered on both":  {onVLAN(20), filtering, filtering, "", false},
		"no BPF":                   {onVLAN(20), plain, Offer{NoNICFilter: "forbidden"}, "nic 1: its traffic filter", true},
		"no BPF, and no need":      {onVLAN(0), plain, Offer{NoNICFilter: "forbidden"}, "", false},
		"no cgroup for NAT":        {Spec{NICs: []NIC{NIC{Type: NICUser}.Restricted()}}, plain, Offer{NoNATFilter: "forbidden"}, "nic 0: its NAT", true},
		"no cgroup, and no NAT":    {onVLAN(20), plain, Offer{NoNATFilter: "forbidden"}, "", false},
		"no swtpm":                 {Spec{TPM: new(true)}, plain, Offer{NoTPM: "install swtpm"}, "install swtpm", true},
		"no KVM":                   {Spec{Accel: AccelKVM}, plain, Offer{NoKVM: "no KVM"}, "no KVM", true},
		"neither, and no need":     {Spec{Accel: AccelTCG}, plain, Offer{NoKVM: "no KVM", NoTPM: "install swtpm"}, "", false},
	} {
		got := c.there.ShortfallFor(c.spec, c.here.NeedsOf(c.spec), "b")
		if !strings.Contains(got.Text, c.says) || (got.Text == "") != (c.says == "") || got.PreventsStart != c.preventsStart {
			t.Errorf("%s: %+v", name, got)
		}
	}
}

func TestOlderLibTPMS(t *testing.T) {
	for name, c := range map[string]struct {
		hasTPM      bool
		here, there int
		isLacking   bool
	}{
		"older":           {true, 10, 9, true},
		"the same":        {true, 9, 9, false},
		"newer":           {true, 9, 10, false},
		"an unknown host": {true, 10, 0, false},
		"no TPM":          {false, 10, 9, false},
	} {
		got := Offer{LibTPMS: c.there}.ShortfallAfterMove(Spec{TPM: &c.hasTPM}, Offer{LibTPMS: c.here}, "b")
		if strings.Contains(got.Text, "upgrade libtpms on node b") != c.isLacking || got.PreventsStart {
			t.Errorf("%s: %+v", name, got)
		}
	}
}

func TestWindowsGuestNeedsTheSameTimeZone(t *testing.T) {
	for _, test := range []struct {
		system, from, to string
		isReported       bool
	}{
		{OSWindows, "UTC+01:00", "UTC+00:00", true},
		{OSWindows, "UTC+01:00", "UTC+01:00", false},
		{OSWindows, "UTC+01:00", "", false},
		{OSWindows, "", "UTC+01:00", false},
		{"", "UTC+01:00", "UTC+00:00", false},
	} {
		got := Offer{TimeZone: test.to}.ShortfallAfterMove(Spec{OS: test.system}, Offer{TimeZone: test.from}, "b")
		if strings.Contains(got.Text, "time zone") != test.isReported || got.PreventsStart {
			t.Errorf("%+v: %+v", test, got)
		}
	}
}
