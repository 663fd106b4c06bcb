//go:build long

package replication

import (
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"vmctl/node/records"
	"vmctl/store/needtest"
	"vmctl/vm/disk"
)

func TestWholeImageIsAReflink(t *testing.T) {
	needtest.Root(t)
	needtest.Programs(t, "mkfs.btrfs")
	s, pool := newWithOnlyCopy(t), t.TempDir()
	script := `truncate -s 256M "$1" && mkfs.btrfs -q --mixed "$1" && mount -o loop "$1" "$2"`
	out, err := exec.Command("sh", "-c", script, "sh", filepath.Join(t.TempDir(), "btrfs"), pool).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	defer func() { _ = syscall.Unmount(pool, syscall.MNT_DETACH) }()

	moved := filepath.Join(pool, "d1.raw")
	content, err := os.ReadFile(s.replicaDisk("d1"))
	must(t, err)
	must(t, os.WriteFile(moved, append(content, make([]byte, 150<<20)...), 0o600)) // a copy would not fit
	must(t, disk.Sync(moved))
	must(t, s.guest.UpdateLocalState(func(p *records.LocalState) {
		p.Relocated = []records.RelocatedDisk{{Name: "d1", Path: moved, Format: "raw"}}
	}))

	must(t, s.Diverged.MakeWhole(t.Context(), ignoreProgress))
	s.runGuestHere(t)
	s.wantExactExport(t)
}
