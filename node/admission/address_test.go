package admission

import (
	"strings"
	"testing"

	"vmctl/vm/specs"
)

// TestCheckMACs checks that a duplicate MAC address is detected among the guests of both nodes, and
// is not reported again for an existing NIC.
func TestCheckMACs(t *testing.T) {
	const mac = "52:54:00:aa:bb:cc"
	bridge := func(name, mac string) specs.NIC { return specs.NIC{Type: specs.NICBridge, Bridge: name, MAC: mac} }
	web := specs.Spec{Name: "web", UUID: "1", NICs: []specs.NIC{bridge("br0", mac)}}
	p := Cluster{Self: "a", Guests: []Guest{{Spec: web, Owner: "b"}}}
	for name, c := range map[string]struct {
		nic           specs.NIC
		before        *specs.Spec
		uuid          string
		refused, warn bool
	}{
		"same bridge":             {nic: bridge("br0", strings.ToUpper(mac)), refused: true},
		"another address":         {nic: bridge("br0", "52:54:00:aa:bb:cd")},
		"another bridge":          {nic: bridge("br1", mac), warn: true},
		"a tap":                   {nic: specs.NIC{Type: specs.NICTap, Tap: "tap0", MAC: mac}, warn: true},
		"a network of its own":    {nic: specs.NIC{Type: specs.NICUser, MAC: mac}},
		"the guest itself":        {nic: bridge("br0", mac), uuid: "1"},
		"it had it before":        {nic: bridge("br0", mac), before: &specs.Spec{NICs: []specs.NIC{bridge("br0", mac)}}},
		"it was elsewhere before": {nic: bridge("br0", mac), before: &specs.Spec{NICs: []specs.NIC{bridge("br1", mac)}}, refused: true},
	} {
		spec := specs.Spec{Name: "copy", UUID: "2" + c.uuid, NICs: []specs.NIC{c.nic}}
		if c.uuid != "" {
			spec.UUID = c.uuid
		}
		a, err := p.CheckMACs("create", spec, c.before, false)
		if (err != nil) != c.refused || (len(a.Warnings) > 0) != c.warn || len(a.Forced) > 0 {
			t.Errorf("%s: %+v, %v", name, a, err)
		}
		if err != nil && !strings.Contains(err.Error(), "guest web on node b") {
			t.Errorf("%s: %v", name, err)
		}
		if a, err := p.CheckMACs("create", spec, c.before, true); err != nil || (len(a.Forced) > 0) != c.refused {
			t.Errorf("%s with force: %+v, %v", name, a, err)
		}
	}
}
