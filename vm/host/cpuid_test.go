package host

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"vmctl/store/needtest"
	"vmctl/vm/specs"
)

func TestCheckCPUCompatibility(t *testing.T) {
	const vendorIntel = "GenuineIntel"
	zero, one := uint32(0), uint32(1)
	words := func(subleaf *uint32, name string, bits uint32) []CPUIDFeatureWord {
		return []CPUIDFeatureWord{{EAX: 7, ECX: subleaf, Register: name, Features: bits}}
	}
	const avx2, unnamed = 1 << 5, 1 << 1
	saved := CPUID{Vendor: vendorIntel, Words: append(words(&zero, "EBX", avx2|unnamed), CPUIDFeatureWord{EAX: 1, Register: "EDX", Features: 1 << 28})}
	for name, test := range map[string]struct {
		here CPUID
		want string
	}{
		"equal":            {saved, ""},
		"more":             {CPUID{Vendor: vendorIntel, Words: words(&zero, "EBX", 0xff)}, ""},
		"a named feature":  {CPUID{Vendor: vendorIntel, Words: words(&zero, "EBX", unnamed)}, "has seen: avx2."},
		"another feature":  {CPUID{Vendor: vendorIntel, Words: words(&zero, "EBX", avx2)}, "0x2 of CPUID leaf 0x7 register EBX"},
		"another subleaf":  {CPUID{Vendor: vendorIntel, Words: words(&one, "EBX", 0xff)}, "avx2"},
		"another register": {CPUID{Vendor: vendorIntel, Words: words(&zero, "ECX", 0xff)}, "avx2"},
		"another vendor":   {CPUID{Vendor: "AuthenticAMD", Words: saved.Words}, "of GenuineIntel, and would find one of AuthenticAMD"},
	} {
		err := CheckCPUCompatibility(saved, test.here)
		if test.want == "" && err != nil || test.want != "" && (!errors.Is(err, ErrIncompatibleCPU) || !strings.Contains(err.Error(), test.want)) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if err := CheckCPUCompatibility(CPUID{Words: saved.Words}, saved); err != nil {
		t.Errorf("a CPUID without a vendor, as release 0.2.0 sends, was refused: %v", err)
	}
}

func TestSynICAddresses(t *testing.T) {
	section := func(event, message uint64) []byte {
		return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64([]byte(synicSection), 1), event), message)
	}
	state := slices.Concat([]byte("before"), section(0x5000, 0x6001), section(0x1_0000_7001, 0x8ff1), []byte(synicSection+"cut"))
	if got := synicAddresses(state); !slices.Equal(got, []int64{0x6000, 0x1_0000_7000, 0x8000}) {
		t.Errorf("got %#x", got)
	}
}

func TestPhysBits(t *testing.T) {
	if bits := PhysBits(); bits < 32 || bits > 57 {
		t.Errorf("this host reports %d physical address bits", bits)
	}
}

const qemu = "qemu-system-x86_64"

func TestProbeCPU(t *testing.T) {
	needtest.QEMU(t)
	support, err := probeCPU(t.Context(), qemu, "tcg")
	if err != nil || support.HighestPSABILevel() != "x86-64-v3" || !slices.Contains(support.Features, "aes") {
		t.Errorf("QEMU emulates %+v: %v", support, err)
	}
	if _, err := probeCPU(t.Context(), qemu, "none-such"); err == nil || !strings.Contains(err.Error(), "none-such") {
		t.Errorf("an unknown accelerator: %v", err)
	}
}

// The feature names and bit positions in this package match QEMU's.
func TestFeatureNames(t *testing.T) {
	needtest.QEMU(t)
	var all []string
	for r, bits := range featureNames {
		model, want := "base", uint32(0)
		for bit, name := range bits {
			model, want, all = model+",+"+name, want|1<<bit, append(all, name)
		}
		cmd := exec.CommandContext(t.Context(), qemu, "-machine", "microvm", "-accel", "tcg", "-cpu", model,
			"-S", "-nodefaults", "-display", "none", "-qmp", "stdio")
		cmd.Stdin = strings.NewReader(`{"execute":"qmp_capabilities"}
{"execute":"qom-get","arguments":{"path":"/machine/unattached/device[0]","property":"feature-words"}}
{"execute":"qom-get","arguments":{"path":"/machine/unattached/device[0]","property":"filtered-features"}}
{"execute":"quit"}
`)
		out, err := cmd.Output()
		var got uint32
		for line := range bytes.Lines(out) {
			var reply struct{ Return []CPUIDFeatureWord }
			_ = json.Unmarshal(line, &reply) // the other replies are not lists
			for _, w := range reply.Return {
				if w.register() == r {
					got |= w.Features
				}
			}
		}
		if err != nil || got != want {
			t.Errorf("%s sets %#x of %v, not %#x: %v", model, got, r, want, err)
		}
	}

	others := append([]string{"hv-stimer-direct", specs.HyperVAVIC}, specs.ArchCapabilityBits...) // these have no CPUID bit
	cmd := exec.CommandContext(t.Context(), qemu, "-machine", "microvm", "-accel", "tcg", "-cpu", "base,"+strings.Join(others, "=off,")+"=off",
		"-S", "-nodefaults", "-display", "none", "-monitor", "stdio")
	cmd.Stdin = strings.NewReader("quit\n")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("QEMU does not know %q: %v: %s", others, err, out)
	}

	all = append(all, others...)
	tracked := append(specs.TrackedCPUFeatures(), "svm", "tsc-deadline") // existing guests may have seen these two
	if want := slices.Sorted(slices.Values(tracked)); !slices.Equal(slices.Sorted(slices.Values(all)), want) {
		t.Errorf("the CPUID bits define the features %q, but the levels use %q", all, want)
	}
}
