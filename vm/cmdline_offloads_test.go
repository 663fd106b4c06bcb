package vm

import (
	"strings"
	"testing"

	"vmctl/vm/specs"
)

func TestUDPOffloads(t *testing.T) {
	for _, test := range []struct {
		machine            string
		isWithdrawn, vhost bool
		wantOff            int // three options for segmentation, and four for tunnels
	}{
		{"pc-q35-7.2", true, false, 0},
		{"pc-q35-10.1", true, false, 3},
		{"pc-q35-rhel10.2.0", true, false, 3},
		{"pc-q35-10.2", true, false, 7},
		{"pc-q35-11.1", true, true, 7},
		// A guest that has booted with the offloads needs them to resume.
		{"pc-q35-11.1", false, false, 0},
		{"pc-q35-11.1", false, true, 3},
	} {
		s := specs.Spec{Machine: test.machine, NoUDPOffloads: test.isWithdrawn, Vhost: &test.vhost, NICs: []specs.NIC{{Bridge: "br0"}}}.WithDefaults(Host{})
		options := nicOptions(s, 0)

		off := 0
		for key, value := range parseQEMUOptions("virtio-net-pci"+options, "driver") { // as for hotplug
			isOffload := strings.Contains(key, "_uso") || strings.Contains(key, "_tunnel")
			if isOffload && value == false {
				off++
			}
		}
		if off != test.wantOff {
			t.Errorf("%+v: the NIC has the options %s", test, options)
		}
	}
}
