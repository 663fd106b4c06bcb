package packages

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// unpacked holds the directories of an extracted .deb's data and control files.
type unpacked struct{ tree, control string }

// contains reports whether a data or control file of the package contains text. It returns false
// for a missing file.
func (u unpacked) contains(path, text string) bool {
	for _, dir := range []string{u.tree, u.control} {
		if data, err := os.ReadFile(filepath.Join(dir, path)); err == nil && strings.Contains(string(data), text) {
			return true
		}
	}
	return false
}

// TestFormerDefectsStayFixed checks that each known packaging defect is absent from the package.
func TestFormerDefectsStayFixed(t *testing.T) {
	b := sharedBuild(t)
	const readme = "usr/share/doc/vmctl/README.md"
	for fault, hasDefect := range map[string]func(unpacked) bool{
		"an upgrade asks about the settings":               func(u unpacked) bool { return u.contains("conffiles", "/etc/vmctl/vmctl.yaml") },
		"needrestart ends guests":                          func(u unpacked) bool { return !u.contains("etc/needrestart/conf.d/vmctl.conf", "vmctl-guest-") },
		"removal leaves guests where they are":             func(u unpacked) bool { return !u.contains("prerm", "node shutdown") },
		"README says nothing of the witness's unit":        func(u unpacked) bool { return !u.contains(readme, "systemctl enable --now vmctl-witness") },
		"README has hosts install QEMU's windows and more": func(u unpacked) bool { return !u.contains(readme, "apt install --no-install-recommends") },
	} {
		if hasDefect(unpacked{b.tree, b.control}) {
			t.Error(fault)
		}
	}
}
