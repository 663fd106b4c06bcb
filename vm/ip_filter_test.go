package vm

import (
	"strings"
	"testing"

	"vmctl/vm/cloudinit"
)

func TestIPFilterWarnings(t *testing.T) {
	for _, test := range []struct {
		filter, from, to string
		warns            bool
	}{
		{"10.0.0.5", "10.0.0.5/24", "10.0.0.6/24", true},
		{"10.0.0.5", "10.0.0.5/24", "dhcp", true},
		{"10.0.0.5", "10.0.0.5/24", "10.0.0.5/24,fd00::5/64", true},
		{"10.0.0.5", "dhcp", "10.0.0.5/24", false},
		{"10.0.0.5", "10.0.0.6/24", "10.0.0.6/24", false},
		{"10.0.0.0/24", "10.0.0.5/24", "10.0.0.6/24", false},
		{"10.0.0.0/24", "10.0.0.5/24", "dhcp", false},
		{"", "10.0.0.5/24", "10.0.0.6/24", false},
	} {
		at := func(ip string) Spec {
			return Spec{NICs: []NIC{{IP: strings.Fields(test.filter)}}, CloudInit: &cloudinit.CloudInit{IP: []string{ip}}}
		}
		if got := at(test.to).IPFilterWarnings(at(test.from)); (len(got) > 0) != test.warns {
			t.Errorf("%+v: got %q", test, got)
		}
	}
}
