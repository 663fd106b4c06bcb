package specs

import (
	"fmt"
	"slices"
	"strings"
)

const (
	// AutoCPU is the CPU model name that selects the highest x86-64 level, such as x86-64-v3, that
	// all hosts support.
	AutoCPU = "auto"
	// BaselineCPU is x86-64-v2 with AES, which every server since 2011 supports and every QEMU
	// emulates. A guest gets this model when the features of a host are unknown.
	BaselineCPU = baseCPUModel + ",+aes,+cx16,+lahf-lm,+pclmulqdq,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3"

	baseCPUModel = "qemu64"
	vendorIntel  = "GenuineIntel"
)

// cpuLevel is a microarchitecture level of the x86-64 psABI, with the features that it adds to the
// previous level.
type cpuLevel struct {
	name string
	adds []string
}

var cpuLevels = []cpuLevel{
	{"x86-64-v1", nil},
	{"x86-64-v2", []string{"cx16", "lahf-lm", "popcnt", "pni", "sse4.1", "sse4.2", "ssse3"}},
	// xsaveopt is not part of x86-64-v3, but every CPU of that level has it. Without it, QEMU 7.2
	// does not let an emulated guest enable xsave.
	{"x86-64-v3", []string{"abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe", "xsave", "xsaveopt"}},
	{"x86-64-v4", []string{"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"}},
}

// maxAutoLevel is the index of the highest level that AutoCPU selects. Many small servers lack
// AVX-512, so a guest that uses it might not be able to migrate to a replacement host.
const maxAutoLevel = 2

var (
	cryptoFeatures = []string{"aes", "pclmulqdq"}
	// mitigationFeatures let a guest mitigate speculative execution attacks cheaply. They are
	// useless under emulation.
	mitigationFeatures = []string{
		"pcid", "invpcid", "smep", "smap", "spec-ctrl", "stibp", "ssbd", "md-clear",
		"ibpb", "ibrs", "amd-stibp", "amd-ssbd", "virt-ssbd",
	}
)

// CPUSupport lists the CPU features that one accelerator on one host can offer a guest. The zero
// value means unknown.
type CPUSupport struct {
	Vendor string `msgpack:"vendor,omitempty"`
	// Features lists only the features that vmctl uses: those of the x86-64 levels, such as
	// x86-64-v3, and the optional cryptography and mitigation features.
	Features []string `msgpack:"features,omitempty"`
	// PhysBits is the physical address width under KVM. It is 0 for emulation, which supports any
	// width.
	PhysBits int `msgpack:"phys_bits,omitempty"`
}

// FeaturesKnown reports whether the host has reported its features.
func (s CPUSupport) FeaturesKnown() bool { return s.Vendor != "" }

// HighestPSABILevel returns the name of the highest x86-64 level that the host fully supports, such
// as "x86-64-v3".
func (s CPUSupport) HighestPSABILevel() string {
	return cpuLevels[highestLevel(len(cpuLevels)-1, s.has)].name
}

func (s CPUSupport) has(feature string) bool { return slices.Contains(s.Features, feature) }

// highestLevel returns the index of the highest level, up to limit, whose features all satisfy has.
func highestLevel(limit int, has func(string) bool) (i int) {
	for i < limit && !slices.ContainsFunc(cpuLevels[i+1].adds, func(f string) bool { return !has(f) }) {
		i++
	}
	return i
}

// clusterCPUs is the set of hosts that a guest's CPU model must work on. This host comes first.
type clusterCPUs struct {
	Hosts []CPUSupport
	KVM   bool
}

// AllFeaturesKnown reports whether all hosts have reported their features.
func (t clusterCPUs) AllFeaturesKnown() bool {
	return len(t.Hosts) > 0 && !slices.ContainsFunc(t.Hosts, func(s CPUSupport) bool { return !s.FeaturesKnown() })
}

// allSupport reports whether every host is known to support the feature.
func (t clusterCPUs) allSupport(feature string) bool {
	return t.AllFeaturesKnown() && !slices.ContainsFunc(t.Hosts, func(s CPUSupport) bool { return !s.has(feature) })
}

// ExpandModel turns "", AutoCPU or a level name such as x86-64-v3 into a QEMU CPU model, and keeps
// any flags that follow the name. It returns any other model unchanged.
func (t clusterCPUs) ExpandModel(model string) string {
	name, flags, _ := strings.Cut(model, ",")
	name, withAES := strings.CutSuffix(strings.ToLower(name), "-aes") // Proxmox's spelling
	index := slices.IndexFunc(cpuLevels, func(l cpuLevel) bool { return l.name == name })
	var expanded string
	switch auto := IsAutoCPUModel(model); {
	case auto && !t.AllFeaturesKnown():
		expanded = BaselineCPU
	case auto:
		expanded = t.buildModel(highestLevel(maxAutoLevel, t.allSupport), false)
	case index >= 0:
		expanded = t.buildModel(index, withAES)
	default:
		return model
	}
	// In QEMU +feature overrides feature=off, so remove the generated flags that the user also
	// sets.
	parts, userFlags := strings.Split(expanded, ","), strings.FieldsFunc(flags, func(r rune) bool { return r == ',' })
	parts = slices.DeleteFunc(parts, func(generated string) bool {
		return slices.ContainsFunc(userFlags, func(flag string) bool { return propertyOf(flag) == propertyOf(generated) })
	})
	return strings.Join(append(parts, userFlags...), ",")
}

// IsAutoCPUModel reports whether a CPU model leaves the choice of the x86-64 level to vmctl.
func IsAutoCPUModel(model string) bool {
	name, _, _ := strings.Cut(model, ",")
	return model == "" || strings.EqualFold(name, AutoCPU)
}

// propertyOf returns the property name in a flag such as +pcid or pcid=off.
func propertyOf(flag string) string {
	name, _, _ := strings.Cut(strings.TrimLeft(flag, "+-"), "=")
	return strings.ReplaceAll(name, "_", "-")
}

// MixesVendors reports whether the hosts' CPUs are known to come from different vendors.
func (t clusterCPUs) MixesVendors() bool {
	return t.AllFeaturesKnown() && slices.ContainsFunc(t.Hosts, func(s CPUSupport) bool { return s.Vendor != t.Hosts[0].Vendor })
}

func (t clusterCPUs) buildModel(index int, withAES bool) string {
	parts := []string{baseCPUModel}
	for _, l := range cpuLevels[:index+1] {
		for _, feature := range l.adds {
			parts = append(parts, "+"+feature)
		}
	}
	options := cryptoFeatures
	if t.KVM {
		options = slices.Concat(cryptoFeatures, mitigationFeatures, t.speedCandidates())
	}
	for _, feature := range options {
		if t.allSupport(feature) || withAES && feature == "aes" {
			parts = append(parts, "+"+feature)
		}
	}
	// Under KVM a guest sees its host's CPU vendor by default, but the vendor must not change when
	// the guest migrates. With mixed hosts the model therefore names Intel: a guest that mistook an
	// Intel host for AMD would skip its Meltdown mitigation.
	if t.MixesVendors() {
		parts = append(parts, "vendor="+vendorIntel)
	}
	return strings.Join(parts, ",")
}

// parseCPUFlags returns the features that a model enables and its other flags. ok reports whether
// the model is based on baseCPUModel.
func parseCPUFlags(model string) (features, others []string, ok bool) {
	parts := strings.Split(model, ",")
	for _, part := range parts[1:] {
		if feature, on := strings.CutPrefix(part, "+"); on && !slices.Contains(parts, "-"+feature) {
			features = append(features, feature)
		} else if !on {
			others = append(others, part)
		}
	}
	return features, others, parts[0] == baseCPUModel
}

// MissingFeatures returns the features of the model's x86-64 level that the host lacks. It returns
// nil if the host's features are unknown, or if the model was not produced by ExpandModel.
func (s CPUSupport) MissingFeatures(model string) (missing []string) {
	features, _, ok := parseCPUFlags(model)
	if !ok || !s.FeaturesKnown() {
		return nil
	}
	for _, l := range cpuLevels {
		for _, feature := range l.adds {
			if slices.Contains(features, feature) && !s.has(feature) {
				missing = append(missing, feature)
			}
		}
	}
	return missing
}

// DescribeCPUModel returns a short, readable form of a QEMU CPU model string, such as "x86-64-v3 with
// aes, pcid, Hyper-V enlightenments".
func DescribeCPUModel(model string) string {
	features, others, ok := parseCPUFlags(model)
	if !ok {
		return model
	}
	index := highestLevel(len(cpuLevels)-1, func(f string) bool { return slices.Contains(features, f) })
	for _, l := range cpuLevels[:index+1] {
		features = slices.DeleteFunc(features, func(f string) bool { return slices.Contains(l.adds, f) })
	}
	others = slices.DeleteFunc(others, func(flag string) bool { return isHyperV(flag) || flag == ignoreHostPhysBits || flag == noSVM })
	features = append(features, others...)
	if HasHyperVFlags(model) {
		features = append(features, "Hyper-V enlightenments")
	}
	if len(features) == 0 {
		return cpuLevels[index].name
	}
	return fmt.Sprintf("%s with %s", cpuLevels[index].name, strings.Join(features, ", "))
}

const (
	// hyperVClock lists the enlightenments that keep Windows from mistaking a pause for a hung
	// processor, and give it a cheap clock source.
	hyperVClock = ",hv-relaxed,hv-vapic,hv-time,hv-spinlocks=0x1fff"
	// hyperVTimers lists the enlightenments that keep an idle Windows from polling the emulated
	// HPET or RTC.
	hyperVTimers = ",hv-vpindex,hv-runtime,hv-synic,hv-stimer,hv-ipi"
)

// AddHyperVFlags adds the Hyper-V enlightenments to a model, unless the user has set any.
func (t clusterCPUs) AddHyperVFlags(model string) string {
	if HasHyperVFlags(model) {
		return model
	}
	return model + hyperVClock + hyperVTimers + t.commonEnlightenments()
}

// HasHyperVFlags reports whether the model sets a Hyper-V enlightenment.
func HasHyperVFlags(model string) bool {
	return slices.ContainsFunc(strings.Split(model, ","), isHyperV)
}

func isHyperV(flag string) bool { return strings.HasPrefix(propertyOf(flag), "hv-") }

// TrackedCPUFeatures returns all CPU features that vmctl uses: those of the x86-64 levels, such as
// x86-64-v3, and the optional cryptography and mitigation features.
func TrackedCPUFeatures() []string {
	features := slices.Concat(cryptoFeatures, mitigationFeatures, allSpeedFlags())
	for _, l := range cpuLevels {
		features = append(features, l.adds...)
	}
	return features
}
