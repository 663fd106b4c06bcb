package gates_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm/specs"
)

// TestDescriptionCannotNameADivergedDisk has a guest whose disk had been moved to the description's directory.
func TestDescriptionCannotNameADivergedDisk(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.InstallQEMUImg()
		dir := t.TempDir()
		diverged := filepath.Join(n.Layout(n.MustCreate(agenttest.Spec("payroll", specs.ProtectNone))).State, "kept-epoch-1")
		n.Must(os.MkdirAll(diverged, 0o700))
		n.Must(os.WriteFile(dir+"/payroll.raw", make([]byte, specs.MiB), 0o600))
		n.Must(os.Symlink(dir+"/payroll.raw", diverged+"/disk0.moved.raw"))
		const vmx = "config.version = \"8\"\nsata0:0.present = \"TRUE\"\nsata0:0.fileName = \"payroll.raw\"\n"
		n.Must(os.WriteFile(dir+"/a.vmx", []byte(vmx), 0o600))

		err := clitest.Run(n, "vmctl import "+dir+"/a.vmx --memory 16M --dry-run").Err()
		if err == nil || !strings.Contains(strings.Join(strings.Fields(err.Error()), " "), "is the disk of a guest") {
			t.Errorf("got %v, want a refusal", err)
		}
	})
}
