package host

import (
	"fmt"
	"slices"
	"strings"
)

const (
	// Auto asks for the best level that all hosts support.
	Auto = "auto"
	// Baseline is x86-64-v2 with AES, which every server since 2011 has and every QEMU emulates.
	// A guest gets it when the features of a host are unknown.
	Baseline = base + ",+aes,+cx16,+lahf-lm,+pclmulqdq,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3"

	base  = "qemu64"
	intel = "GenuineIntel"
)

// level is a microarchitecture level of the x86-64 psABI, with the features that it adds to the
// level before it.
type level struct {
	name string
	adds []string
}

var levels = []level{
	{"x86-64-v1", nil},
	{"x86-64-v2", []string{"cx16", "lahf-lm", "popcnt", "pni", "sse4.1", "sse4.2", "ssse3"}},
	// Every such CPU has xsaveopt too, and without it QEMU 7.2 does not let an emulated guest enable xsave.
	{"x86-64-v3", []string{"abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe", "xsave", "xsaveopt"}},
	{"x86-64-v4", []string{"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"}},
}

// bestAuto is the index of the highest level that Auto picks. Many small servers lack AVX-512, so
// a guest with it could not be moved to the host that replaces one of today's.
const bestAuto = 2

var (
	crypto = []string{"aes", "pclmulqdq"}
	// mitigations let a guest protect itself from speculative execution attacks at a low cost.
	// Emulation has no use for them.
	mitigations = []string{
		"pcid", "invpcid", "smep", "smap", "spec-ctrl", "stibp", "ssbd", "md-clear",
		"ibpb", "ibrs", "amd-stibp", "amd-ssbd", "virt-ssbd",
	}
)

// Support is what one accelerator of one host can give a guest. The zero value means unknown.
type Support struct {
	Vendor string `msgpack:"vendor,omitempty"`
	// Features holds only those that a level or its options name.
	Features []string `msgpack:"features,omitempty"`
	// PhysBits is the physical address width under KVM; 0 for emulation, which has any.
	PhysBits int `msgpack:"phys_bits,omitempty"`
}

// Known reports whether the host has answered.
func (s Support) Known() bool { return s.Vendor != "" }

// Level returns the highest level that the host supports completely.
func (s Support) Level() string { return levels[highest(len(levels)-1, s.has)].name }

func (s Support) has(feature string) bool { return slices.Contains(s.Features, feature) }

// highest returns the index of the highest level up to most whose features all pass has.
func highest(most int, has func(string) bool) (i int) {
	for i < most && !slices.ContainsFunc(levels[i+1].adds, func(f string) bool { return !has(f) }) {
		i++
	}
	return i
}

// Target is the hosts that a guest must be able to run on, this host first.
type Target struct {
	Hosts []Support
	KVM   bool
}

// Known reports whether all hosts have answered.
func (t Target) Known() bool {
	return len(t.Hosts) > 0 && !slices.ContainsFunc(t.Hosts, func(s Support) bool { return !s.Known() })
}

// common reports whether every host is known to support the feature.
func (t Target) common(feature string) bool {
	return t.Known() && !slices.ContainsFunc(t.Hosts, func(s Support) bool { return !s.has(feature) })
}

// Expand turns "", Auto or the name of a level into a model of QEMU, and keeps the flags that
// follow the name. It returns any other model unchanged.
func (t Target) Expand(model string) string {
	name, flags, _ := strings.Cut(model, ",")
	name, withAES := strings.CutSuffix(strings.ToLower(name), "-aes") // the spelling of Proxmox
	index := slices.IndexFunc(levels, func(l level) bool { return l.name == name })
	var expanded string
	switch auto := IsAuto(model); {
	case auto && !t.Known():
		expanded = Baseline
	case auto:
		expanded = t.model(highest(bestAuto, t.common), false)
	case index >= 0:
		expanded = t.model(index, withAES)
	default:
		return model
	}
	// QEMU lets +feature win over feature=off, so the user's flags replace ours.
	words, own := strings.Split(expanded, ","), strings.FieldsFunc(flags, func(r rune) bool { return r == ',' })
	words = slices.DeleteFunc(words, func(ours string) bool {
		return slices.ContainsFunc(own, func(flag string) bool { return propertyOf(flag) == propertyOf(ours) })
	})
	return strings.Join(append(words, own...), ",")
}

// IsAuto reports whether a model leaves the level to vmctl.
func IsAuto(model string) bool {
	name, _, _ := strings.Cut(model, ",")
	return model == "" || strings.EqualFold(name, Auto)
}

// propertyOf returns what a flag such as +pcid or pcid=off sets.
func propertyOf(flag string) string {
	name, _, _ := strings.Cut(strings.TrimLeft(flag, "+-"), "=")
	return strings.ReplaceAll(name, "_", "-")
}

// MixesVendors reports whether the hosts' CPUs are known to be of different vendors.
func (t Target) MixesVendors() bool {
	return t.Known() && slices.ContainsFunc(t.Hosts, func(s Support) bool { return s.Vendor != t.Hosts[0].Vendor })
}

func (t Target) model(index int, withAES bool) string {
	words := []string{base}
	for _, l := range levels[:index+1] {
		for _, feature := range l.adds {
			words = append(words, "+"+feature)
		}
	}
	options := crypto
	if t.KVM {
		options = slices.Concat(crypto, mitigations)
	}
	for _, feature := range options {
		if t.common(feature) || withAES && feature == "aes" {
			words = append(words, "+"+feature)
		}
	}
	// Under KVM a guest sees its host's vendor, which must not change while it runs. A guest that
	// took an Intel host for an AMD one would leave out its mitigation of Meltdown.
	if t.MixesVendors() {
		words = append(words, "vendor="+intel)
	}
	return strings.Join(words, ",")
}

// flagsOf returns the features that a model on top of base switches on, and its other flags.
func flagsOf(model string) (features, others []string, ok bool) {
	words := strings.Split(model, ",")
	for _, word := range words[1:] {
		if feature, on := strings.CutPrefix(word, "+"); on && !slices.Contains(words, "-"+feature) {
			features = append(features, feature)
		} else if !on {
			others = append(others, word)
		}
	}
	return features, others, words[0] == base
}

// Missing returns the features of the model's level that the host lacks. It returns none for a
// host that is unknown, or a model that is no level.
func (s Support) Missing(model string) (missing []string) {
	features, _, ok := flagsOf(model)
	if !ok || !s.Known() {
		return nil
	}
	for _, l := range levels {
		for _, feature := range l.adds {
			if slices.Contains(features, feature) && !s.has(feature) {
				missing = append(missing, feature)
			}
		}
	}
	return missing
}

// Describe shortens an expanded model for people, such as "x86-64-v3 with aes, pcid, Hyper-V enlightenments".
func Describe(model string) string {
	features, others, ok := flagsOf(model)
	if !ok {
		return model
	}
	index := highest(len(levels)-1, func(f string) bool { return slices.Contains(features, f) })
	for _, l := range levels[:index+1] {
		features = slices.DeleteFunc(features, func(f string) bool { return slices.Contains(l.adds, f) })
	}
	features = append(features, slices.DeleteFunc(others, isHyperV)...)
	if HasHyperV(model) {
		features = append(features, "Hyper-V enlightenments")
	}
	if len(features) == 0 {
		return levels[index].name
	}
	return fmt.Sprintf("%s with %s", levels[index].name, strings.Join(features, ", "))
}

const (
	// hyperVClock keeps Windows from taking a pause for a hung processor, and gives it a cheap clock.
	hyperVClock = ",hv-relaxed,hv-vapic,hv-time,hv-spinlocks=0x1fff"
	// hyperVTimers keep an idle Windows from polling the emulated HPET or RTC.
	hyperVTimers = ",hv-vpindex,hv-runtime,hv-synic,hv-stimer,hv-ipi"
)

// WithHyperV adds the Hyper-V enlightenments to a model, unless the user has named any of them.
// The timers need the SynIC, whose pages only a host that reports its features can restore.
func (t Target) WithHyperV(model string) string {
	switch {
	case HasHyperV(model):
		return model
	case t.Known():
		return model + hyperVClock + hyperVTimers
	}
	return model + hyperVClock
}

// HasHyperV reports whether the model names a Hyper-V enlightenment.
func HasHyperV(model string) bool { return slices.ContainsFunc(strings.Split(model, ","), isHyperV) }

func isHyperV(flag string) bool { return strings.HasPrefix(propertyOf(flag), "hv-") }
