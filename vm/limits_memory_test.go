package vm

import (
	"os"
	"path/filepath"
	"testing"

	"vmctl/vm/memory"
)

func TestRAMOutsideACgroup(t *testing.T) {
	write := func(path, content string) {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	ram := filepath.Join(t.TempDir(), "ram")
	write(ram, string(make([]byte, 1<<20)))
	allocated, err := memory.AllocatedBytes(ram)
	if err != nil {
		t.Fatal(err)
	}

	for name, c := range map[string]struct {
		group, stat, swap string
		want              int64
	}{
		"QEMU has no cgroup yet": {"agent", "shmem 4096\n", "", allocated},
		"booted":                 {cgroupPrefix + "1", "anon 1\nshmem 9999999\n", "", 0},
		"migrated":               {cgroupPrefix + "1", "shmem 4096\nshmem_thp 0\n", "", allocated - 4096},
		"swapped, v1":            {cgroupPrefix + "1", "shmem 4096\nswap 8192\n", "", allocated - 12288},
		"swapped, v2":            {cgroupPrefix + "1", "shmem 4096\n", "8192\n", allocated - 12288},
		"no accounting":          {cgroupPrefix + "1", "", "", 0},
	} {
		g := cgroup{dir: filepath.Join(t.TempDir(), c.group), unified: c.swap != ""}
		if err := os.Mkdir(g.dir, 0o700); err != nil {
			t.Fatal(err)
		}
		write(filepath.Join(g.dir, "memory.stat"), c.stat)
		write(filepath.Join(g.dir, "memory.swap.current"), c.swap)

		if got := g.ramOutside(ram); got != c.want {
			t.Errorf("%s: %d bytes, want %d", name, got, c.want)
		}
	}
}
