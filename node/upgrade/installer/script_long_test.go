//go:build long

package installer

import (
	"os/exec"
	"testing"
)

func TestScriptWithApt(t *testing.T) { runInOverlay(t, "apt.sh") }
func TestScriptWithDnf(t *testing.T) { runInOverlay(t, "dnf.sh") }

func runInOverlay(t *testing.T, script string) {
	cmd := exec.CommandContext(t.Context(), "unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "bash", "testdata/overlay.sh", t.TempDir(), script)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
}
