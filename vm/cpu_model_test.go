package vm

import (
	"testing"

	"vmctl/vm/specs"
)

// TestAddressWidthOnRHEL checks that a new guest overrides RHEL's host-phys-bits=on, and that a guest of
// release 0.3.0 keeps its CPU model until its user chooses another.
func TestAddressWidthOnRHEL(t *testing.T) {
	h := Host{Accel: specs.AccelKVM, PhysBits: 46, HasPeer: true}
	h.PeerCapabilities.KVM = specs.CPUSupport{Vendor: "GenuineIntel", PhysBits: 39}
	const stored, fixed = "qemu64,phys-bits=39", "qemu64,host-phys-bits=off,phys-bits=39"
	if got := cpuArgument(specs.Spec{CPU: "x86-64-v1"}.WithDefaults(h), h); got != fixed {
		t.Errorf("a new guest gets -cpu %s", got)
	}
	old := specs.Spec{Accel: specs.AccelKVM, CPU: stored}.WithDefaults(h)
	for requested, want := range map[string]string{
		stored: stored, "x86-64-v1": stored, "x86-64-v1,host-phys-bits=off": fixed, "Haswell": "Haswell,host-phys-bits=off,phys-bits=39",
	} {
		changed := old
		changed.CPU = requested
		if got := cpuArgument(changed.WithDefaultsForChange(old, h), h); got != want {
			t.Errorf("after --cpu %s, an earlier guest gets -cpu %s, want %s", requested, got, want)
		}
	}
	if got := specs.KeepStoredModel(stored, specs.AutoCPU, fixed); got != fixed {
		t.Errorf("--cpu auto chooses %s", got)
	}
	if got := cpuArgument(specs.Spec{Accel: specs.AccelKVM, CPU: "qemu64,host-phys-bits=off"}, Host{PhysBits: 39}); got != fixed {
		t.Errorf("a guest of wide hosts boots on a narrow one with -cpu %s", got)
	}
}
