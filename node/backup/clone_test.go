package backup

import (
	"slices"
	"strings"
	"testing"

	"vmctl/vm"
)

func TestCloneFilterFollowsItsAddress(t *testing.T) {
	for _, test := range []struct {
		filter, ip, want string
		warnings         int
	}{
		{"10.0.0.5", "", "", 1},
		{"10.0.0.5/32", "dhcp", "", 1},
		{"10.0.0.5 10.0.1.0/24", "", "10.0.1.0/24", 1},
		{"10.0.0.5", "10.0.0.6/24", "10.0.0.6", 0},
		{"", "10.0.0.6/24", "", 0},
	} {
		original := vm.Spec{NICs: []vm.NIC{{IP: strings.Fields(test.filter)}}}
		clone, warnings := withCloneFilters(original, strings.Fields(test.ip))
		if !slices.Equal(clone.NICs[0].IP, strings.Fields(test.want)) || len(warnings) != test.warnings || strings.Join(original.NICs[0].IP, " ") != test.filter {
			t.Errorf("%+v: got %v, %q", test, clone.NICs[0].IP, warnings)
		}
	}
}
