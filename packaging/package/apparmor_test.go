package packages

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestAppArmorRulesForSwtpm checks that the .deb adds its rules to those of the administrator, once, and
// takes only its own away.
func TestAppArmorRulesForSwtpm(t *testing.T) {
	const file, own = "etc/apparmor.d/local/usr.bin.swtpm", "/srv/tpm/** rwk,"
	h := newHost(t, false)
	h.mkdir(t, filepath.Dir(file))
	h.mkdir(t, "sys/kernel/security/apparmor")
	h.write(t, file, own, 0o644)
	h.write(t, "sys/kernel/security/apparmor/profiles", "swtpm (enforce)\n", 0o444)
	h.write(t, "bin/apparmor_parser", "#!/bin/sh\necho \"$*\" >>/calls\n", 0o755)
	h.write(t, "bin/sed", "#!/bin/sh\nexec busybox sed \"$@\"\n", 0o755)
	expect := func(step, want string) {
		t.Helper()
		if got, err := os.ReadFile(filepath.Join(h.root, file)); err != nil || string(got) != want {
			t.Errorf("after %s: %q, %v; want %q", step, got, err, want)
		}
	}
	for _, step := range []string{"the installation", "an upgrade"} {
		h.dpkg(t, "--install", sharedBuild(t).Deb)
		expect(step, own+"\ninclude if exists \"/usr/share/vmctl/swtpm.apparmor\"\n")
		if calls := h.calls(); !strings.Contains(calls, "--replace") || !h.exists("usr/share/vmctl/swtpm.apparmor") {
			t.Errorf("after %s, the rules are not loaded: %q", step, calls)
		}
	}
	h.dpkg(t, "--purge", "vmctl")
	expect("a purge", own+"\n")
}
