//go:build long

package vm

import (
	"os"
	"testing"

	"vmctl/vm/specs"
)

// TestMixedVersions checks that states load in both directions between this host's QEMU and a newer
// one, as during a rolling upgrade. VMCTL_NEWER_QEMU names the newer executable (`make
// newer-qemu`).
func TestMixedVersions(t *testing.T) {
	older := newCompatEnv(t)
	newer := older
	if newer.Host.QEMU = os.Getenv("VMCTL_NEWER_QEMU"); newer.Host.QEMU == "" {
		t.Fatal("VMCTL_NEWER_QEMU is not set")
	}
	for name, change := range map[string]func(*specs.Spec){
		"two CPUs, two cards": func(*specs.Spec) {},
		"one CPU":             func(s *specs.Spec) { s.CPUs = 1 },
		"a screen":            func(s *specs.Spec) { s.Display = specs.DisplayVNC },
		"a user network":      func(s *specs.Spec) { s.NICs = []specs.NIC{{Type: specs.NICUser, MAC: s.NICs[0].MAC}} },
	} {
		s := compatTestSpec(older)
		change(&s)
		for direction, hosts := range map[string][2]QEMUCompatCheckEnv{"to the newer": {older, newer}, "to the older": {newer, older}} {
			state, err := SaveCrossHostCompatState(t.Context(), hosts[0], specs.HardwareOnlySpec(s))
			if err == nil {
				err = LoadCrossHostCompatState(t.Context(), hosts[1], specs.HardwareOnlySpec(s), state)
			}
			if err != nil {
				t.Errorf("%s, %s: %v", name, direction, err)
			}
		}
	}
}
