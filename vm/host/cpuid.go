package host

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"

	"vmctl/vm/qmp"
	"vmctl/vm/specs"
)

// ErrIncompatibleCPU means that a guest cannot resume on another CPU.
var ErrIncompatibleCPU = errors.New("the CPU is incompatible")

// CPUID describes the CPU as a guest sees it.
type CPUID struct {
	// Vendor is empty if it is unknown.
	Vendor string             `json:"vendor,omitempty"`
	Words  []CPUIDFeatureWord `json:"words"`
	// PhysBits is the physical address width that the guest can use. It is 0 if it is unknown.
	PhysBits int `json:"phys_bits,omitempty"`
	// ArchCapabilities names the bits of IA32_ARCH_CAPABILITIES, which QEMU leaves out of Words. A guest that has seen one has
	// turned a mitigation off.
	ArchCapabilities []string `json:"arch_capabilities,omitempty"`
}

// CPUIDFeatureWord is one CPUID output register, as in QEMU's feature-words property.
type CPUIDFeatureWord struct {
	EAX      uint32  `json:"cpuid-input-eax" msgpack:"eax"`
	ECX      *uint32 `json:"cpuid-input-ecx,omitempty" msgpack:"ecx"`
	Register string  `json:"cpuid-register" msgpack:"register"`
	Features uint32  `json:"features" msgpack:"features"`
}

// cpuidRegister identifies a CPUIDFeatureWord. subleaf is -1 for a leaf without subleaves.
type cpuidRegister struct {
	leaf    uint32
	subleaf int64
	name    string
}

func (w CPUIDFeatureWord) register() cpuidRegister {
	if w.ECX == nil {
		return cpuidRegister{w.EAX, -1, w.Register}
	}
	return cpuidRegister{w.EAX, int64(*w.ECX), w.Register}
}

// topologyBits are the bits that QEMU derives from the number of vCPUs. The guest sees the same
// bits with every QEMU version, but only newer versions report them.
var topologyBits = map[cpuidRegister]uint32{
	{1, -1, "EDX"}:          1 << 28, // HTT
	{0x80000001, -1, "ECX"}: 1 << 1,  // CmpLegacy
}

// featureNames maps CPUID bits to QEMU's feature names. It covers the features of the x86-64 levels
// (such as x86-64-v3) and the optional features that vmctl adds to them.
var featureNames = map[cpuidRegister]map[int]string{
	{1, -1, "ECX"}: {
		0: "pni", 1: "pclmulqdq", 9: "ssse3", 12: "fma", 13: "cx16", 17: "pcid", 19: "sse4.1", 20: "sse4.2",
		22: "movbe", 23: "popcnt", 24: "tsc-deadline", 25: "aes", 26: "xsave", 28: "avx", 29: "f16c", 30: "rdrand",
	},
	{7, 0, "EBX"}: {
		3: "bmi1", 5: "avx2", 7: "smep", 8: "bmi2", 10: "invpcid", 16: "avx512f", 17: "avx512dq", 20: "smap",
		28: "avx512cd", 30: "avx512bw", 31: "avx512vl", 0: "fsgsbase", 9: "erms", 19: "adx",
	},
	{7, 0, "EDX"}:           {10: "md-clear", 26: "spec-ctrl", 27: "stibp", 29: specs.ArchCapabilities, 31: "ssbd"},
	{0xd, 1, "EAX"}:         {0: "xsaveopt"},
	{0x80000001, -1, "ECX"}: {0: "lahf-lm", 2: "svm", 5: "abm", 8: "3dnowprefetch"},
	{0x80000001, -1, "EDX"}: {27: "rdtscp"},
	{6, -1, "EAX"}:          {2: "arat"},
	{0x80000008, -1, "EBX"}: {12: "ibpb", 14: "ibrs", 15: "amd-stibp", 24: "amd-ssbd", 25: "virt-ssbd"},
}

// QueryCPUID returns the CPUID of QEMU's first vCPU.
func QueryCPUID(ctx context.Context, monitor qmp.Executor, usesKVM bool) (id CPUID, err error) {
	var cpus []struct {
		Path string `json:"qom-path"`
	}
	if err = monitor.Execute(ctx, "query-cpus-fast", nil, &cpus); err == nil && len(cpus) == 0 {
		err = errors.New("QEMU lists no vCPU")
	}
	for property, into := range map[string]any{"feature-words": &id.Words, "vendor": &id.Vendor, "phys-bits": &id.PhysBits} {
		if err == nil {
			err = monitor.Execute(ctx, "qom-get", map[string]any{"path": cpus[0].Path, "property": property}, into)
		}
	}
	if err == nil && slices.ContainsFunc(id.Words, offersArchCapabilities) {
		id.ArchCapabilities, err = queryArchCapabilities(ctx, monitor, cpus[0].Path)
	}
	if err != nil {
		return CPUID{}, fmt.Errorf("query the guest's CPU features: %w", err)
	}
	if usesKVM && PhysBits() != 0 {
		id.PhysBits = min(id.PhysBits, PhysBits())
	}
	for i, w := range id.Words { // the topology bits depend on the number of vCPUs, not on the host
		id.Words[i].Features &^= topologyBits[w.register()]
	}
	return id, nil
}

func offersArchCapabilities(w CPUIDFeatureWord) bool {
	return w.register() == cpuidRegister{7, 0, "EDX"} && w.Features&(1<<29) != 0
}

func queryArchCapabilities(ctx context.Context, monitor qmp.Executor, cpuPath string) (names []string, _ error) {
	for _, name := range specs.ArchCapabilityBits {
		var isSet bool
		err := monitor.Execute(ctx, "qom-get", map[string]any{"path": cpuPath, "property": name}, &isSet)
		if err != nil {
			return nil, err
		}
		if isSet {
			names = append(names, name)
		}
	}
	return names, nil
}

// CheckCPUCompatibility returns an ErrIncompatibleCPU unless a guest that ran on saved can resume
// on target.
func CheckCPUCompatibility(saved, target CPUID) error {
	if saved.Vendor != "" && saved.Vendor != target.Vendor {
		return fmt.Errorf("%w: the guest has seen a CPU of %s, and would find one of %s. To run on both vendors it needs `--cpu auto`, set while it is stopped",
			ErrIncompatibleCPU, saved.Vendor, target.Vendor)
	}
	have := map[cpuidRegister]uint32{}
	for _, w := range target.Words {
		have[w.register()] = w.Features
	}
	var missing []string
	if saved.PhysBits > target.PhysBits {
		missing = append(missing, fmt.Sprintf("%d physical address bits (it has %d)", saved.PhysBits, target.PhysBits))
	}
	for _, name := range saved.ArchCapabilities {
		if !slices.Contains(target.ArchCapabilities, name) {
			missing = append(missing, name)
		}
	}
	for _, w := range saved.Words {
		r := w.register()
		bits := w.Features &^ have[r] &^ topologyBits[r]
		for bit, name := range featureNames[r] {
			if bits&(1<<bit) != 0 {
				missing, bits = append(missing, name), bits&^(1<<bit)
			}
		}
		if bits != 0 {
			missing = append(missing, fmt.Sprintf("0x%x of CPUID leaf 0x%x register %s", bits, w.EAX, w.Register))
		}
	}
	if len(missing) == 0 {
		return nil
	}
	slices.Sort(missing)
	return fmt.Errorf("%w: the CPU lacks features that the guest has seen: %s. "+
		"`--cpu auto`, set while the guest is stopped, picks a model that all nodes support",
		ErrIncompatibleCPU, strings.Join(missing, ", "))
}

// PhysBits returns this host's physical address width, or 0 if it is unknown.
var PhysBits = sync.OnceValue(func() (bits int) {
	file, err := os.Open("/proc/cpuinfo")
	if err != nil {
		return 0
	}
	defer file.Close()
	for lines := bufio.NewScanner(file); lines.Scan(); {
		if key, value, _ := strings.Cut(lines.Text(), ":"); strings.TrimSpace(key) == "address sizes" {
			_, _ = fmt.Sscan(value, &bits) // bits stays 0 on error
			break
		}
	}
	return bits
})
