package vm

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

func hotplugTestSpec() specs.Spec {
	return specs.Spec{
		Name: "web", UUID: "1b4e28ba-2fa1-11d2-883f-0016d3cca427", CPU: "qemu64", CPUs: 2, Memory: 128 * specs.MiB, Accel: specs.AccelKVM, Hotplug: new(true),
		Disks: []specs.Disk{{Name: "system", Format: "raw", Bus: specs.BusVirtio}},
		NICs:  []specs.NIC{{Type: specs.NICBridge, Bridge: "br0", MAC: "52:54:00:00:00:01"}},
	}
}

// TestDisksKeepTheirSlots checks that a disk's slot survives adding and removing other disks. A
// peer must be able to build the same machine from the spec alone.
func TestDisksKeepTheirSlots(t *testing.T) {
	random, s, slots := rand.New(rand.NewPCG(1, 2)), hotplugTestSpec(), map[string]int{"system": 0}
	for n := range 500 {
		was := s
		if len(s.Disks) == 12 || len(s.Disks) > 1 && random.IntN(2) == 0 {
			s = specs.EditDisks(s, 1+random.IntN(len(s.Disks)-1))
		} else {
			s = specs.EditDisks(s, -1, specs.Disk{Name: fmt.Sprint("d", n), Format: "raw", Bus: specs.BusVirtio, Removable: true})
			slots[fmt.Sprint("d", n)] = s.DiskSlotNumber(len(s.Disks) - 1)
		}
		taken := map[int]bool{}
		for i, d := range s.Disks {
			at := s.DiskSlotNumber(i)
			if at != slots[d.Name] || taken[at] || at >= 12 {
				t.Fatalf("step %d: %s is at %d, and was at %d: %+v", n, d.Name, at, slots[d.Name], s.Disks)
			}
			taken[at] = true
		}
		if why := WhyChangeNeedsRestart(was, s); why != "" {
			t.Fatalf("step %d: %s", n, why)
		}
	}
}

func TestRestartReason(t *testing.T) {
	withMaxima := func(s *specs.Spec) { s.MaxCPUs, s.MaxMemory = 4, 256*specs.MiB }
	for _, test := range []struct {
		want       string
		is, become func(*specs.Spec)
	}{
		{"", withMaxima, func(s *specs.Spec) { s.CPUs, s.Memory = 4, 192*specs.MiB }},
		{"", withMaxima, func(s *specs.Spec) { s.CPUs = 1 }},
		{"--max-cpus", nil, func(s *specs.Spec) { s.CPUs = 4 }},
		{"--max-memory", nil, func(s *specs.Spec) { s.Memory *= 2 }},
		{"emulated CPU", func(s *specs.Spec) { withMaxima(s); s.Accel = specs.AccelTCG }, func(s *specs.Spec) { s.CPUs = 1 }},
		{"--hotplug", func(s *specs.Spec) { s.Hotplug = nil }, func(s *specs.Spec) { s.NICs = nil }},
		{"disk system is not removable", nil, func(s *specs.Spec) { *s = specs.EditDisks(*s, 0) }},
		{"can change in this way only", nil, func(s *specs.Spec) { s.NICs = []specs.NIC{{Type: specs.NICBridge, Bridge: "br1", MAC: s.NICs[0].MAC}} }},
		{"this part of its hardware", nil, func(s *specs.Spec) { s.CPU = "max" }},
	} {
		from := hotplugTestSpec()
		if test.is != nil {
			test.is(&from)
		}
		to := from
		test.become(&to)
		if got := WhyChangeNeedsRestart(from, to); !strings.Contains(got, test.want) || (got == "") != (test.want == "") {
			t.Errorf("%q, want %q", got, test.want)
		}
	}
}

func TestRemovingNICRemovesItsAddress(t *testing.T) {
	s := specs.EditNICs(hotplugTestSpec(), -1, specs.NIC{Network: "back"})
	s.CloudInit = &cloudinit.CloudInit{IP: []string{"10.0.0.5/24", "10.1.0.5/24"}, Gateway: "10.0.0.1"}
	if c := specs.EditNICs(s, 0).CloudInit; fmt.Sprint(c.IP) != "[10.1.0.5/24]" || c.Gateway != "" {
		t.Errorf("after removing the first NIC: %+v", c)
	}
	if c := specs.EditNICs(s, 1).CloudInit; fmt.Sprint(c.IP) != "[10.0.0.5/24]" || c.Gateway != "10.0.0.1" {
		t.Errorf("after removing the second NIC: %+v", c)
	}
}

func TestExplicitFiltersSuppressTheDefault(t *testing.T) {
	if got := WithNewGuestDefaults(specs.WithExplicitNICFilters(hotplugTestSpec())).NICs[0].Filter; got != "off" {
		t.Errorf("filter %q", got)
	}
}
