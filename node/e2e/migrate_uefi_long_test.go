//go:build long

package e2e

import (
	"os"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

// TestMigrateUEFIKeepsReplicaInSync checks a guest whose flash QEMU rewrites as soon as it continues.
func TestMigrateUEFIKeepsReplicaInSync(t *testing.T) {
	s := cliLab{bareLab: newClusterLab(t)}
	s.vmctl("vm", "create", lab.GuestName, "--memory", "128M", "--disk", "1M", "--firmware", "uefi", "--protection", "resume", "--start")
	s.waitState(lab.ReplicaSynced)

	_, err := s.host.RunVmctl(t.Context(), "vm", "disk", "move", lab.GuestName, "firmware", s.dir)
	if err == nil || !strings.Contains(err.Error(), "UEFI variables") {
		t.Errorf("the flash has left the file that the guard syncs: %v", err)
	}

	t.Log(s.vmctl("migrate", lab.GuestName))
	s.host = s.lab.B
	s.waitState(lab.ReplicaSynced)

	log, err := os.ReadFile(s.host.AgentLogPath())
	s.must(err)
	if strings.Contains(string(log), "replica is outdated") {
		t.Errorf("the migration has outdated the replica:\n%s", log)
	}
	s.vmctl("vm", "verify", lab.GuestName)
}
