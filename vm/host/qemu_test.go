package host

import (
	"bytes"
	"encoding/json"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

const qemu = "qemu-system-x86_64"

func TestProbeCPU(t *testing.T) {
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
	var all []string
	for r, bits := range featureNames {
		model, want := "base", uint32(0)
		for bit, name := range bits {
			model, want, all = model+",+"+name, want|1<<bit, append(all, name)
		}
		cmd := exec.CommandContext(t.Context(), qemu, "-machine", "microvm", "-accel", "tcg", "-cpu", model, "-S", "-nodefaults", "-display", "none", "-qmp", "stdio")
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
	if want := slices.Sorted(slices.Values(specs.TrackedCPUFeatures())); !slices.Equal(slices.Sorted(slices.Values(all)), want) {
		t.Errorf("the CPUID bits define the features %q, but the levels use %q", all, want)
	}
}
