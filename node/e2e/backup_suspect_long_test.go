//go:build long

package e2e

import (
	"path/filepath"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

// TestBackupAfterADifferenceInheritsNoDamage backs up a block that is wrong only for a while, as in a faulty page cache.
// The repair of the replica then has no reason to write it.
func TestBackupAfterADifferenceInheritsNoDamage(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	vmctl := func(args ...string) error {
		_, err := b.A.RunVmctl(t.Context(), args...)
		return err
	}
	b.must(vmctl("backup", "target", "add", "nas", "dir:"+t.TempDir()))
	b.waitForTargets(b.B, 1)
	replica := filepath.Join(b.B.StateDir(), "guests", b.vm.UUID, "disks", b.vm.Disks[0].Name+".raw")

	const passing, lasting = 300_000, 5000
	corrupted, at := corruptByte(t, b.B, replica, passing)
	damaged, _ := b.runBackup(b.A)
	corruptByte(t, b.B, replica, passing)
	corruptByte(t, b.B, replica, lasting)
	if damaged.Node != b.B.Name || vmctl("vm", "verify", lab.GuestName) == nil {
		t.Fatalf("the backup is by %s, or the verification has found nothing", damaged.Node)
	}

	err := vmctl("backup", "restore", lab.GuestName, "--as", "refused")
	if err == nil || !strings.Contains(err.Error(), "may be damaged") {
		t.Errorf("the restore of the damaged backup ends with %v", err)
	}

	b.waitSynced(b.A)
	next, _ := b.runBackup(b.A)
	b.must(vmctl("backup", "restore", lab.GuestName, "--as", "copy", "--id", next.ID))
	restored, err := b.A.API().VM(t.Context(), "copy")
	b.must(err)
	if next.Node != b.B.Name || readByte(t, restored.Disks[0].Path, at) == corrupted {
		t.Errorf("the next backup, by %s, has the damage of the one before", next.Node)
	}
}
