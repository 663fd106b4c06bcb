package host

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/vm/specs"
)

// infoText returns what QEMU prints for options such as -version, or "" if it does not know them.
func infoText(ctx context.Context, program string, options ...string) string {
	out, _ := exec.CommandContext(ctx, program, options...).Output()
	return string(out)
}

// hasSafeSATATrim reports whether a QEMU is known to have commit 095c08a7ba. Without it, QEMU hangs if a disk is drained
// between two ranges of a TRIM. Nothing but the version shows the fix.
func hasSafeSATATrim(versionText string) bool {
	var major, minor, micro int
	_, err := fmt.Sscanf(versionText, "QEMU emulator version %d.%d.%d", &major, &minor, &micro)
	if err != nil {
		return false
	}

	const firstDevelopmentMicro = 50
	if major == 10 && minor == 0 {
		return micro >= 10 && micro < firstDevelopmentMicro
	}
	return slices.Compare([]int{major, minor}, []int{11, 1}) >= 0
}

// forcesTPMPPI reports whether QEMU has a TPM that lacks the option ppi. options is the help text of that device.
func forcesTPMPPI(options string) bool {
	return strings.Contains(options, " tpmdev=") && !strings.Contains(options, " ppi=")
}

// lacksFlushFilter reads the output of -drive format=help, whose first line lists the drivers that a user may open for writing.
func lacksFlushFilter(formats string) bool {
	line, _, _ := strings.Cut(formats, "\n")
	list, isKnown := strings.CutPrefix(line, "Supported formats:")
	isMissing := func(driver string) bool { return !slices.Contains(strings.Fields(list), driver) }
	return isKnown && slices.ContainsFunc([]string{"blklogwrites", "quorum", "blkdebug", "null-co", "replication"}, isMissing)
}

// parseDeprecatedMachines returns the machine types that the output of -machine help marks as deprecated.
func parseDeprecatedMachines(text string) (names []string) {
	for line := range strings.Lines(text) {
		if strings.Contains(line, "(deprecated)") {
			names = append(names, parseMachines(line)...)
		}
	}
	return names
}

// withoutUselessAVIC removes hv-avic from features, unless KVM uses the CPU's APIC virtualization.
func withoutUselessAVIC(features []string, moduleDir string) []string {
	for _, parameter := range []string{"kvm_intel/parameters/enable_apicv", "kvm_amd/parameters/avic"} {
		value, _ := os.ReadFile(filepath.Join(moduleDir, parameter)) // one of the modules is not loaded
		if slices.Contains([]string{"Y", "1"}, strings.TrimSpace(string(value))) {
			return features
		}
	}
	return slices.DeleteFunc(features, func(name string) bool { return name == specs.HyperVAVIC })
}
