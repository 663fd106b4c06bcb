package replication

import (
	"strings"
	"testing"

	"vmctl/vm"
)

// TestFindIsolatedNIC checks that a NIC is reported if it has connectivity on the owner but would
// have none here.
func TestFindIsolatedNIC(t *testing.T) {
	spec := vm.Spec{NICs: []vm.NIC{{Type: vm.NICUser}, {Type: vm.NICBridge, Bridge: "br0"}}}
	for name, test := range map[string]struct {
		there, here, walled []string
		want                string
	}{
		"no card here":                  {[]string{"br0"}, []string{"br1"}, nil, "nic 1: the guest would be unreachable there, because the bridge br0 has no uplink"},
		"a card on both":                {[]string{"br0"}, []string{"br0"}, []string{"br1"}, ""},
		"for guests alone on both":      {[]string{"br1"}, nil, nil, ""},
		"an owner that says not a word": {nil, []string{"br1"}, nil, ""},
		"a firewall here":               {[]string{"br0"}, []string{"br0"}, []string{"br0"}, "nic 1: the guest would be unreachable there, because the firewall of that host drops"},
	} {
		if got := findIsolatedNIC(spec, test.there, test.here, test.walled); got != test.want && (test.want == "" || !strings.HasPrefix(got, test.want)) {
			t.Errorf("%s: %q", name, got)
		}
	}
}
