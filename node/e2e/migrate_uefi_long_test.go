//go:build long

package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/packaging/lab"
	"vmctl/vm/disk"
)

// TestMigrateUEFIKeepsReplicaInSync checks a guest whose flash QEMU rewrites as soon as it continues.
func TestMigrateUEFIKeepsReplicaInSync(t *testing.T) {
	s := cliLab{bareLab: newClusterLab(t)}
	s.vmctl("vm", "create", lab.GuestName, "--memory", "128M", "--disk", "1M", "--firmware", "uefi", "--protection", "resume", "--start")
	s.waitState(lab.ReplicaSynced)

	pool := t.TempDir()
	s.vmctl("vm", "disk", "move", lab.GuestName, "firmware", pool)
	links, err := filepath.Glob(filepath.Join(filepath.Dir(s.host.APISocket()), "g", "*", "uefi.image"))
	s.must(err)
	if len(links) != 1 || filepath.Dir(disk.FollowSymlinks(links[0])) != pool {
		t.Errorf("the guard does not follow the flash to %s through %q", pool, links)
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
