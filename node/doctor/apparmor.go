package doctor

import (
	"os"
	"path/filepath"
	"strings"
)

const (
	swtpmRules     = "/usr/share/vmctl/swtpm.apparmor"
	swtpmSiteRules = "/etc/apparmor.d/local/usr.bin.swtpm"
)

// checkSwtpmProfile reports whether AppArmor keeps swtpm from the files of vmctl's guests. root is the
// directory that has /sys, /etc and /usr.
func checkSwtpmProfile(root string) Finding {
	const subject = "AppArmor"
	read := func(path string) string {
		data, _ := os.ReadFile(filepath.Join(root, path)) // a missing file has no rules
		return "\n" + string(data)
	}
	profiles := read("/sys/kernel/security/apparmor/profiles")
	if !strings.Contains(profiles, "\nswtpm (enforce)") && !strings.Contains(profiles, "\n/usr/bin/swtpm (enforce)") {
		return Finding{GradeOK, subject, "does not confine swtpm", ""}
	}
	for line := range strings.Lines(read(swtpmSiteRules)) {
		line, _, _ = strings.Cut(strings.Replace(line, "#include", "include", 1), "#")
		included := strings.Contains(line, swtpmRules) && read(swtpmRules) != "\n"
		if copied := strings.Contains(line, "/t-") && strings.Contains(line, "/tpm.sock"); included || copied {
			return Finding{GradeOK, subject, "lets swtpm use the files of vmctl's guests", ""}
		}
	}
	return Finding{GradeWarning, subject, "confines swtpm without vmctl's rules, so guests with a TPM may not start",
		"add the line `include if exists \"" + swtpmRules + "\"` to " + swtpmSiteRules +
			", and run `apparmor_parser -r /etc/apparmor.d/usr.bin.swtpm`; vmctl's package has that file"}
}
