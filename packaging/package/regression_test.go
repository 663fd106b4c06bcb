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

// TestReleaseDefectsAreFixed proves that each known packaging defect is present in the released
// package and absent from the current one.
func TestReleaseDefectsAreFixed(t *testing.T) {
	released, b := releasedPackages(t), sharedBuild(t)
	old := unpacked{filepath.Join(t.TempDir(), "tree"), filepath.Join(t.TempDir(), "control")}
	run(t, "dpkg-deb", "-x", released.Deb, old.tree)
	run(t, "dpkg-deb", "-e", released.Deb, old.control)
	const readme = "usr/share/doc/vmctl/README.md"
	for fault, hasDefect := range map[string]func(unpacked) bool{
		"an upgrade asks about the settings":               func(u unpacked) bool { return u.contains("conffiles", "/etc/vmctl/vmctl.yaml") },
		"needrestart ends guests":                          func(u unpacked) bool { return !u.contains("etc/needrestart/conf.d/vmctl.conf", "vmctl-guest-") },
		"removal leaves guests where they are":             func(u unpacked) bool { return !u.contains("prerm", "node shutdown") },
		"README says nothing of the witness's unit":        func(u unpacked) bool { return !u.contains(readme, "systemctl enable --now vmctl-witness") },
		"README has hosts install QEMU's windows and more": func(u unpacked) bool { return !u.contains(readme, "apt install --no-install-recommends") },
	} {
		if !hasDefect(old) {
			t.Errorf("%s: the defect is not detected in the released package", fault)
		}
		if hasDefect(unpacked{b.tree, b.control}) {
			t.Error(fault)
		}
	}
}
