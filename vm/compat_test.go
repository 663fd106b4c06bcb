package vm

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/store/needtest"
	"vmctl/vm/specs"
)

func newCompatEnv(t *testing.T) QEMUCompatCheckEnv {
	t.Helper()
	needtest.QEMU(t)
	host, err := ProbeHost(specs.AccelTCG)
	if err != nil {
		t.Fatal(err)
	}
	dir, err := os.MkdirTemp("", "t")
	if err != nil {
		t.Fatal(err)
	}
	p := QEMUCompatCheckEnv{Host: host, RuntimeDir: dir, RAMDir: filepath.Join(dir, "ram")}
	t.Cleanup(func() {
		left, err := filepath.Glob(dir + "/*/*")
		more, _ := filepath.Glob(dir + "/t-*")
		if left = append(left, more...); err != nil || len(left) > 0 {
			t.Errorf("compatibility checks left %v behind, %v", left, err)
		}
		os.RemoveAll(dir)
	})
	return p
}

// compatTestSpec returns a realistic spec whose files and networks do not exist on this host.
func compatTestSpec(p QEMUCompatCheckEnv) specs.Spec {
	return specs.Spec{
		Name: "till", Memory: 64 * specs.MiB, CPUs: 2, Kernel: "/nowhere/kernel",
		Disks: []specs.Disk{{Path: "/nowhere/root.qcow2", Format: specs.FormatQcow2}, {Name: "data", Preallocate: true}},
		NICs:  []specs.NIC{{Bridge: "br-none"}, {Tap: "mytap"}},
	}.WithDefaults(p.Host)
}

// TestHypervisorInUse checks that a compatibility check is inconclusive, not negative, while
// another hypervisor keeps KVM from starting.
func TestHypervisorInUse(t *testing.T) {
	p := newCompatEnv(t)
	p.Host.QEMU = filepath.Join(t.TempDir(), "qemu")
	script := "#!/bin/sh\necho 'qemu: -accel kvm: failed to initialize kvm: Device or resource busy' >&2\nexit 1\n"
	if err := os.WriteFile(p.Host.QEMU, []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	err := LoadCrossHostCompatState(t.Context(), p, specs.HardwareOnlySpec(compatTestSpec(p)), CrossHostCompatState{})
	if err == nil || errors.Is(err, ErrQEMUIncompatible) || !strings.Contains(err.Error(), "resource busy") {
		t.Errorf("%v", err)
	}
}

// TestCompatCheck checks that QEMU loads its own state, and that different devices or a weaker CPU
// are rejected with a reason.
func TestCompatCheck(t *testing.T) {
	p := newCompatEnv(t)
	state, err := SaveCrossHostCompatState(t.Context(), p, specs.HardwareOnlySpec(compatTestSpec(p)))
	if err != nil {
		t.Fatal(err)
	}
	if len(state.CPU) == 0 || len(state.Devices) < 1000 {
		t.Fatalf("%d words of CPUID, %d bytes of devices", len(state.CPU), len(state.Devices))
	}
	for name, test := range map[string]struct {
		change func(*specs.Spec)
		reason string // empty if the state loads
	}{
		"the same":           {func(*specs.Spec) {}, ""},
		"another disk":       {func(s *specs.Spec) { s.Disks = s.Disks[:1] }, "0000:00:09.0/virtio-blk"},
		"no rng":             {func(s *specs.Spec) { s.RNG = new(bool) }, "virtio-rng"},
		"a lesser CPU":       {func(s *specs.Spec) { s.CPU = "qemu64" }, "the CPU lacks features"},
		"another vendor":     {func(s *specs.Spec) { s.CPU += ",vendor=GenuineIntel" }, "would find one of GenuineIntel"},
		"fewer address bits": {func(s *specs.Spec) { s.CPU += ",phys-bits=39" }, "40 physical address bits (it has 39)"},
		"an unknown CPU":     {func(s *specs.Spec) { s.CPU = "pdp11" }, "unable to find CPU model"},
		"another machine":    {func(s *specs.Spec) { s.Machine = "pc-i440fx-7.2" }, "Bus 'pcie.0' not found"},
	} {
		t.Run(name, func(t *testing.T) {
			s := compatTestSpec(p)
			test.change(&s)
			began := time.Now()
			err := LoadCrossHostCompatState(t.Context(), p, specs.HardwareOnlySpec(s), state)
			t.Logf("after %v: %v", time.Since(began).Round(time.Millisecond), err)
			if test.reason == "" && err != nil || test.reason != "" && (!errors.Is(err, ErrQEMUIncompatible) || !strings.Contains(err.Error(), test.reason)) {
				t.Errorf("got %v, want a refusal with %q", err, test.reason)
			}
		})
	}
}

// TestCompatCheckWithDisplay checks that a display counts as different hardware, and that a guest
// with a display passes the compatibility check.
func TestCompatCheckWithDisplay(t *testing.T) {
	p := newCompatEnv(t)
	s := compatTestSpec(p)
	plain := specs.HardwareHash(specs.HardwareOnlySpec(s))
	s.Display = specs.DisplayVNC
	if specs.HardwareHash(specs.HardwareOnlySpec(s)) == plain {
		t.Error("adding a display does not change the hardware hash")
	}
	state, err := SaveCrossHostCompatState(t.Context(), p, specs.HardwareOnlySpec(s))
	if err == nil {
		err = LoadCrossHostCompatState(t.Context(), p, specs.HardwareOnlySpec(s), state)
	}
	if err != nil {
		t.Error(err)
	}
}

// TestCompatCheckInconclusive checks that errors not caused by QEMU are not reported as
// ErrQEMUIncompatible.
func TestCompatCheckInconclusive(t *testing.T) {
	p := newCompatEnv(t)
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := SaveCrossHostCompatState(cancelled, p, specs.HardwareOnlySpec(compatTestSpec(p))); err == nil || errors.Is(err, ErrQEMUIncompatible) {
		t.Errorf("canceled context: %v", err)
	}
	none := p
	none.Host.QEMU = "/nowhere/qemu"
	if _, err := SaveCrossHostCompatState(t.Context(), none, specs.HardwareOnlySpec(compatTestSpec(p))); err == nil || errors.Is(err, ErrQEMUIncompatible) {
		t.Errorf("no QEMU: %v", err)
	}
	if _, err := hashQEMUBinary("/nowhere/qemu"); err == nil {
		t.Error("hashing a missing QEMU binary succeeded")
	}
}

// TestHardwareShape checks that guests with the same hardware have the same HardwareHash, whatever
// else differs.
func TestHardwareShape(t *testing.T) {
	p := newCompatEnv(t)
	one, two := compatTestSpec(p), compatTestSpec(p)
	two.Name, two.Protection.Level, two.Disks[0].Path, two.NICs[0].Bridge = "other", specs.ProtectResume, "/elsewhere", "br1"
	if a, b := specs.HardwareHash(specs.HardwareOnlySpec(one)), specs.HardwareHash(specs.HardwareOnlySpec(two)); a != b || a == "" {
		t.Errorf("%s and %s", a, b)
	}
	two.CPUs++
	if specs.HardwareHash(specs.HardwareOnlySpec(one)) == specs.HardwareHash(specs.HardwareOnlySpec(two)) {
		t.Error("the CPU count does not change the hardware hash")
	}
}

// QEMU derives some CPU features from the number of vCPUs, and only its newer versions report them.
func TestCompatCheckIgnoresTopologyBits(t *testing.T) {
	p := newCompatEnv(t)
	hardware := specs.HardwareOnlySpec(compatTestSpec(p))
	state, err := SaveCrossHostCompatState(t.Context(), p, hardware)
	if err != nil {
		t.Fatal(err)
	}

	for i, w := range state.CPU {
		if w.EAX == 1 && w.Register == "EDX" {
			state.CPU[i].Features |= 1 << 28 // the CPUID bit for hyper-threading (HTT)
		}
	}
	if err := LoadCrossHostCompatState(t.Context(), p, hardware, state); err != nil {
		t.Error(err)
	}
}

// TestStartChecker checks that a success is cached per hardware configuration, a refusal carries
// QEMU's reason, and an inconclusive check returns nil.
func TestStartChecker(t *testing.T) {
	p := newCompatEnv(t)
	checker := NewQEMUDryRunChecker(p, NewInstalledQEMU(p.Host.QEMU))
	s := compatTestSpec(p)
	for range 2 {
		if err := checker.Check(t.Context(), s); err != nil {
			t.Error(err)
		}
	}
	if len(checker.known) != 1 {
		t.Errorf("%d machines are cached, want 1", len(checker.known))
	}
	s.CPU = "qemu64,z80=on"
	err := checker.Check(t.Context(), s)
	if err == nil || !strings.HasPrefix(err.Error(), "QEMU does not start: ") || !strings.Contains(err.Error(), "z80' not found") {
		t.Errorf("unknown CPU feature: %v", err)
	}
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	if err := checker.Check(cancelled, s); err != nil {
		t.Errorf("an inconclusive check returned an error: %v", err)
	}
}

func TestUpgradeOfTheTPMChangesTheFingerprint(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir)
	installed := NewInstalledQEMU("/proc/sys/kernel/ostype")
	seen := map[string]bool{}
	for _, content := range []string{"old", "newer"} {
		if err := os.WriteFile(filepath.Join(dir, "swtpm"), []byte(content), 0o755); err != nil {
			t.Fatal(err)
		}
		id, err := installed.DeviceStateCompatFingerprint()
		if err != nil || seen[id] {
			t.Errorf("the %s swtpm has the fingerprint %q, %v", content, id, err)
		}
		seen[id] = true
	}
}

// TestInstalledQEMUIdentity checks that an upgrade changes QEMU's identity although its path stays
// the same.
func TestInstalledQEMUIdentity(t *testing.T) {
	program := filepath.Join(t.TempDir(), "qemu")
	installed := NewInstalledQEMU(program)
	if _, err := installed.DeviceStateCompatFingerprint(); err == nil {
		t.Error("a missing QEMU has a fingerprint")
	}
	put := func(path, content string) {
		t.Helper()
		if err := os.WriteFile(path, []byte(content), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	put(program, "one")
	first, err := installed.DeviceStateCompatFingerprint()
	again, errAgain := installed.DeviceStateCompatFingerprint()
	if err != nil || errAgain != nil || first != again || first == "" {
		t.Errorf("%q, %q, %v", first, again, err)
	}
	// Replace the file atomically, as package managers do.
	put(program+".new", "two")
	if err := os.Rename(program+".new", program); err != nil {
		t.Fatal(err)
	}
	second, err := installed.DeviceStateCompatFingerprint()
	if err != nil || second == first {
		t.Errorf("after an upgrade: %q, %v", second, err)
	}
	// Overwrite the file in place with content of the same size.
	put(program, "tri")
	if err := os.Chtimes(program, time.Time{}, time.Now().Add(time.Hour)); err != nil {
		t.Fatal(err)
	}
	if third, err := installed.DeviceStateCompatFingerprint(); err != nil || third == second {
		t.Errorf("after a change in place: %q, %v", third, err)
	}
}

func TestCompatCheckOfUserNICBesideMultiqueue(t *testing.T) {
	env := newCompatEnv(t)
	spec := specs.Spec{Memory: 32 * specs.MiB, Queues: 2, Vhost: new(true), NICs: []specs.NIC{{Bridge: "br0"}, {Type: specs.NICUser}}}
	hardware := specs.HardwareOnlySpec(spec.WithDefaults(env.Host))

	state, err := SaveCrossHostCompatState(t.Context(), env, hardware)
	must(t, err)
	must(t, LoadCrossHostCompatState(t.Context(), env, hardware, state))
}
