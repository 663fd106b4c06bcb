package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"vmctl/packaging/lab"
)

// runPrerm runs the Debian package's prerm script for a host and returns its output.
func (b *testbed) runPrerm(h *lab.Host) string {
	b.t.Helper()
	bin := b.t.TempDir()
	for name, script := range map[string]string{
		"vmctl":     fmt.Sprintf("exec %s --socket %s \"$@\"", binary, h.APISocket()),
		"systemctl": ":",
	} {
		b.must(os.WriteFile(filepath.Join(bin, name), []byte("#!/bin/sh\n"+script+"\n"), 0o755))
	}
	const prerm = "packaging/package/scripts/deb-prerm"
	script := filepath.Join("../..", prerm)
	if *release == string(lab.FirstRelease) {
		text, err := lab.FirstRelease.ReadSourceFile(b.t.Context(), "../..", prerm)
		b.must(err)
		script = filepath.Join(bin, "prerm")
		b.must(os.WriteFile(script, text, 0o600))
	}
	// A PID namespace hides the processes of the other hosts from the script.
	cmd := exec.CommandContext(b.t.Context(), "unshare", "--fork", "--pid", "--mount-proc", "sh", script, "remove")
	cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	if err != nil {
		b.t.Fatalf("the package cannot be removed: %v: %s", err, out)
	}
	return string(out)
}
