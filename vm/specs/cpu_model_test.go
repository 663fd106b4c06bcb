package specs

import (
	"slices"
	"strings"
	"testing"
)

// fakeCPU returns the CPU features of a host with the given x86-64 level and optional features.
func fakeCPU(vendor string, level int, options ...string) CPUSupport {
	s := CPUSupport{Vendor: vendor, Features: options}
	for _, l := range cpuLevels[:level] {
		s.Features = append(s.Features, l.adds...)
	}
	return s
}

func TestExpand(t *testing.T) {
	xeon := fakeCPU(vendorIntel, 4, "aes", "pclmulqdq", "pcid", "smep", "spec-ctrl", "md-clear")
	atom := fakeCPU(vendorIntel, 2, "aes", "smep", "movbe")
	epyc := fakeCPU("AuthenticAMD", 3, "aes", "pclmulqdq", "smep", "spec-ctrl", "virt-ssbd")
	for _, test := range []struct {
		name, asked string
		hosts       []CPUSupport
		emulated    bool
		want        string
	}{
		{"one host", "", []CPUSupport{xeon}, false, "x86-64-v3 with aes, pclmulqdq, pcid, smep, spec-ctrl, md-clear"},
		{"the lesser host decides", "auto", []CPUSupport{xeon, atom}, false, "x86-64-v2 with aes, smep"},
		{"Intel and AMD", "", []CPUSupport{xeon, epyc}, false, "x86-64-v3 with aes, pclmulqdq, smep, spec-ctrl, vendor=GenuineIntel"},
		{"AMD and Intel", "", []CPUSupport{epyc, xeon}, false, "x86-64-v3 with aes, pclmulqdq, smep, spec-ctrl, vendor=GenuineIntel"},
		{"an unknown peer", "", []CPUSupport{xeon, {}}, false, "x86-64-v2 with aes, pclmulqdq"},
		{"a level with an unknown peer", "x86-64-v3", []CPUSupport{xeon, {}}, false, "x86-64-v3"},
		{"the spelling of Proxmox", "x86-64-v2-AES", []CPUSupport{{}}, false, "x86-64-v2 with aes"},
		{"flags stay", "x86-64-v4,-pcid,+rdrand", []CPUSupport{xeon}, true, "x86-64-v4 with aes, pclmulqdq, rdrand, -pcid"},
		{
			"flags replace ours", "auto,smep=off,vendor=AuthenticAMD", []CPUSupport{xeon, epyc}, false,
			"x86-64-v3 with aes, pclmulqdq, spec-ctrl, smep=off, vendor=AuthenticAMD",
		},
		{"a model of QEMU", "Haswell,+md-clear", []CPUSupport{xeon}, false, "Haswell,+md-clear"},
	} {
		target := clusterCPUs{Hosts: test.hosts, KVM: !test.emulated}
		model := target.ExpandModel(test.asked)
		if got := DescribeCPUModel(model); got != test.want {
			t.Errorf("%s: got %q, want %q", test.name, got, test.want)
		}
		if again := (clusterCPUs{Hosts: []CPUSupport{atom}}).ExpandModel(model); again != model {
			t.Errorf("%s: another host expands %q to %q", test.name, model, again)
		}
	}
	missing := atom.MissingFeatures(clusterCPUs{}.ExpandModel("x86-64-v3"))
	if !slices.Contains(missing, "avx2") || slices.Contains(missing, "movbe") || atom.HighestPSABILevel() != "x86-64-v2" {
		t.Errorf("a host of level %s lacks %q", atom.HighestPSABILevel(), missing)
	}
}

// The longest generated CPU model must fit in 512 bytes beside a peer with that limit. Such a release
// reports none of the speed flags.
func TestLongestModelFits(t *testing.T) {
	reported := slices.DeleteFunc(TrackedCPUFeatures(), func(name string) bool { return slices.Contains(allSpeedFlags(), name) })
	target := clusterCPUs{Hosts: []CPUSupport{{vendorIntel, TrackedCPUFeatures(), 39}, {"AuthenticAMD", reported, 48}}, KVM: true}
	if model := target.AddHyperVFlags(target.LimitPhysBits(target.ExpandModel("x86-64-v4"))); len(model) > 512 {
		t.Errorf("%d bytes: %s", len(model), model)
	}
}

func TestWithHyperV(t *testing.T) {
	known, unknown := clusterCPUs{Hosts: []CPUSupport{fakeCPU(vendorIntel, 3)}}, clusterCPUs{Hosts: []CPUSupport{fakeCPU(vendorIntel, 3), {}}}
	if got := known.AddHyperVFlags("Haswell"); !strings.Contains(got, ",hv-stimer") || known.AddHyperVFlags(got) != got {
		t.Errorf("got %q, and then %q", got, known.AddHyperVFlags(got))
	}
	if got := unknown.AddHyperVFlags("Haswell"); got != "Haswell"+hyperVClock+hyperVTimers {
		t.Errorf("beside a silent host, the guest gets %q", got)
	}
	if got := known.AddHyperVFlags("Haswell,hv_relaxed=off"); got != "Haswell,hv_relaxed=off" {
		t.Errorf("the user's explicit flags were changed to %q", got)
	}
}

func TestWithPhysBits(t *testing.T) {
	narrow, wide := clusterCPUs{Hosts: []CPUSupport{{PhysBits: 46}, {PhysBits: 39}}}, clusterCPUs{Hosts: []CPUSupport{{PhysBits: 46}, {}}}
	for model, want := range map[string][2]string{
		"Haswell":                         {"Haswell,host-phys-bits=off,phys-bits=39", "Haswell,host-phys-bits=off"},
		"Haswell,host-phys-bits=off":      {"Haswell,host-phys-bits=off,phys-bits=39", "Haswell,host-phys-bits=off"},
		"qemu64,phys_bits=36":             {"qemu64,phys_bits=36,host-phys-bits=off", "qemu64,phys_bits=36,host-phys-bits=off"},
		"max,host-phys-bits=on":           {"max,host-phys-bits=on", "max,host-phys-bits=on"},
		"Haswell,host-phys-bits-limit=39": {"Haswell,host-phys-bits-limit=39", "Haswell,host-phys-bits-limit=39"},
		"host":                            {"host", "host"},
	} {
		if got := [2]string{narrow.LimitPhysBits(model), wide.LimitPhysBits(model)}; got != want || narrow.LimitPhysBits(got[0]) != got[0] {
			t.Errorf("on narrow and on wide hosts, %s became %q", model, got)
		}
	}
}
