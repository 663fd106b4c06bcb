//go:build long

package installer

import (
	"os/exec"
	"testing"
)

// node/e2e/container covers apt.
func TestScriptWithDnf(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), "unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "bash", "testdata/dnf.sh", t.TempDir())
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
}
