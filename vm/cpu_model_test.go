package vm

import (
	"strings"
	"testing"

	"vmctl/vm/host"
)

// TestCPUWithUnknownPeer checks that a guest never silently gets a lower CPU level because the peer
// has not reported its CPU.
func TestCPUWithUnknownPeer(t *testing.T) {
	h := Host{Accel: AccelKVM, HasPeer: true}
	for model, refused := range map[string]bool{"": true, "auto,+rdrand": true, "x86-64-v3": false} {
		s := Spec{Name: "db", Accel: AccelKVM, CPU: model}
		if text := s.CPUModelWarning(h); !strings.Contains(text, "has not reported its CPU") || (s.CheckAutoCPUModelResolvable(h) != nil) != refused {
			t.Errorf("cpu %q: warning %q, error %v", model, text, s.CheckAutoCPUModelResolvable(h))
		}
	}
	if s := (Spec{Accel: AccelKVM, CPU: host.BaselineCPU}); s.CPUModelWarning(h) != "" || s.CheckAutoCPUModelResolvable(h) != nil {
		t.Errorf("a stored model: warning %q, error %v", s.CPUModelWarning(h), s.CheckAutoCPUModelResolvable(h))
	}
}

func TestCPULevelOfPeer(t *testing.T) {
	h := Host{HasPeer: true}
	h.PeerCapabilities.TCG = host.CPUSupport{Vendor: "AuthenticAMD"}
	s := Spec{Name: "db", CPU: "x86-64-v3"}.WithDefaults(h)
	if err := s.CheckHostsSupportCPUModel(h); err != nil {
		t.Errorf("an unprotected guest: %v", err)
	}
	s.Protection.Level = ProtectRestart
	if err := s.CheckHostsSupportCPUModel(h); err == nil || !strings.Contains(err.Error(), "the other host supports only x86-64-v1") {
		t.Errorf("a protected guest: %v", err)
	}
}

// TestStoredWindowsCPU checks that Windows guests created by release 0.2.0 keep their CPU model,
// with or without enlightenments.
func TestStoredWindowsCPU(t *testing.T) {
	for _, model := range []string{"Haswell", host.BaselineCPU + ",hv-relaxed,hv-vapic,hv-time,hv-spinlocks=0x1fff"} {
		if got := (Spec{OS: OSWindows, Accel: AccelKVM, CPU: model}).WithDefaults(Host{}).CPU; got != model {
			t.Errorf("%q became %q", model, got)
		}
	}
}

// TestAddressWidthOnRHEL checks that a new guest overrides RHEL's host-phys-bits=on, and that a guest of
// release 0.3.0 keeps its CPU model until its user chooses another.
func TestAddressWidthOnRHEL(t *testing.T) {
	h := Host{Accel: AccelKVM, PhysBits: 46, HasPeer: true}
	h.PeerCapabilities.KVM = host.CPUSupport{Vendor: "GenuineIntel", PhysBits: 39}
	const stored, fixed = "qemu64,phys-bits=39", "qemu64,host-phys-bits=off,phys-bits=39"
	if got := (Spec{CPU: "x86-64-v1"}).WithDefaults(h).cpuArgument(h); got != fixed {
		t.Errorf("a new guest gets -cpu %s", got)
	}
	old := Spec{Accel: AccelKVM, CPU: stored}.WithDefaults(h)
	for requested, want := range map[string]string{
		stored: stored, "x86-64-v1": stored, "x86-64-v1,host-phys-bits=off": fixed, "Haswell": "Haswell,host-phys-bits=off,phys-bits=39",
	} {
		changed := old
		changed.CPU = requested
		if got := changed.WithDefaultsForChange(old, h).cpuArgument(h); got != want {
			t.Errorf("after --cpu %s, an earlier guest gets -cpu %s, want %s", requested, got, want)
		}
	}
	if got := host.KeepStoredModel(stored, host.AutoCPU, fixed); got != fixed {
		t.Errorf("--cpu auto chooses %s", got)
	}
	if got := (Spec{Accel: AccelKVM, CPU: "qemu64,host-phys-bits=off"}).cpuArgument(Host{PhysBits: 39}); got != fixed {
		t.Errorf("a guest of wide hosts boots on a narrow one with -cpu %s", got)
	}
}
