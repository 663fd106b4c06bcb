package specs

import (
	"slices"
	"strings"
)

// ArchCapabilities is the CPU feature that offers the register IA32_ARCH_CAPABILITIES.
const ArchCapabilities = "arch-capabilities"

// HyperVAVIC is the enlightenment without which hv-synic turns the host's APICv or AVIC off. It slows a host that has neither.
const HyperVAVIC = "hv-avic"

// tscDeadline is no speed feature. On a host whose TSC is slower and cannot be scaled, the timers of a resumed guest
// would be late until it reboots. Existing guests keep the flag, because they could not resume without it.
const tscDeadline = "+tsc-deadline"

// These lists have only names that every supported QEMU knows. QEMU refuses any other, also in the restore of a backup.
var (
	// speedFeatures spare a KVM guest exits, system calls or slower code.
	speedFeatures = []string{"fsgsbase", "erms", "rdtscp", "arat", "rdrand", "adx", "3dnowprefetch"}
	// ArchCapabilityBits tell a guest which mitigations an Intel CPU does not need, and that it has enhanced IBRS.
	// taa-no and skip-l1dfl-vmentry help only with TSX or nested guests, and KVM withdraws them when an update or a kernel
	// option turns TSX or the L1D flush off. A guest that depended on them would no longer resume on that host.
	ArchCapabilityBits = []string{"rdctl-no", "ibrs-all", "ssb-no", "mds-no", "pschange-mc-no"}
	// probedEnlightenments depend on the host, and QEMU does not start if KVM lacks one. hv-tlbflush is left out, because it
	// can crash Windows on old CPUs, which no probe reveals.
	probedEnlightenments = []string{"hv-stimer-direct", HyperVAVIC}
)

func allSpeedFlags() []string {
	return slices.Concat(speedFeatures, []string{ArchCapabilities}, ArchCapabilityBits, probedEnlightenments)
}

// speedCandidates returns the features that a KVM guest gets if all hosts have them. KVM also emulates IA32_ARCH_CAPABILITIES
// on AMD, where no guest expects it.
func (t clusterCPUs) speedCandidates() []string {
	if !t.allSupport(ArchCapabilities) || t.MixesVendors() || t.Hosts[0].Vendor != vendorIntel {
		return speedFeatures
	}
	return slices.Concat(speedFeatures, []string{ArchCapabilities}, ArchCapabilityBits)
}

// commonEnlightenments returns the flags of the probed enlightenments that all hosts have.
func (t clusterCPUs) commonEnlightenments() string {
	var flags strings.Builder
	for _, name := range probedEnlightenments {
		if t.allSupport(name) {
			flags.WriteString("," + name)
		}
	}
	return flags.String()
}

// withoutUnaskedFlags removes from a chosen model the flags that vmctl has begun to add since the stored one was chosen.
func withoutUnaskedFlags(chosen, stored, requested string) string {
	known := strings.Split(stored+","+requested, ",")
	flags := slices.DeleteFunc(strings.Split(chosen, ","), func(flag string) bool {
		isRecent := flag == ignoreHostPhysBits || flag == noSVM || slices.Contains(allSpeedFlags(), propertyOf(flag))
		return isRecent && !slices.Contains(known, flag)
	})
	return strings.Join(flags, ",")
}

// shortenModel drops speed flags that the user has not named, the least useful first, until a model fits maxCPUModelLength.
// That limit cannot grow without a new protocol, because a peer rejects a longer model.
func shortenModel(model, requested string) string {
	leastUseful := []string{"pschange-mc-no", "hv-stimer-direct", "ssb-no", "adx", "rdrand", "arat"}
	lastFirst := allSpeedFlags() // the bits go before their register
	slices.Reverse(lastFirst)

	named := strings.Split(requested, ",")
	for _, name := range slices.Concat(leastUseful, lastFirst) {
		if len(model) <= maxCPUModelLength {
			break
		}

		flags := slices.DeleteFunc(strings.Split(model, ","), func(flag string) bool {
			return propertyOf(flag) == name && !slices.Contains(named, flag)
		})
		model = strings.Join(flags, ",")
	}
	return model
}
