package mounts

import (
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func TestTable(t *testing.T) {
	table := Parse([]byte(`22 1 8:1 / / rw - ext4 /dev/sda1 rw
41 40 0:51 / /mnt/nas/tmp rw - tmpfs  rw
40 22 0:50 / /mnt/nas rw shared:1 master:2 - nfs4 nas:/vm rw,addr=10.0.0.9
42 22 8:2 / /srv/a\040b\134c rw - ext4 /dev/sda2 rw
43 42 8:3 / /srv/a\040b\134c rw - xfs /dev/sda3 rw
`))
	for path, want := range map[string]int{"/": 22, "/mnt/nas2": 22, "/mnt/nas": 40, "/mnt/nas/a": 40, "/mnt/nas/tmp/a": 41, `/srv/a b\c/d`: 43} {
		if got := table.Holding(path); got.ID != want {
			t.Errorf("%s is on %+v, want mount %d", path, got, want)
		}
	}
	if got := table[1:].Holding("/home"); got != (Mount{Mountpoint: "/"}) {
		t.Errorf("without a root mount, /home is on %+v", got)
	}
	for path, want := range map[string]bool{"/": true, `/srv/a b\c`: true, "/mnt": false, "/mnt/nas/a": false} {
		if got := table.IsMountPoint(path); got != want {
			t.Errorf("%s is a mount point: %v, want %v", path, got, want)
		}
	}
}

func TestRead(t *testing.T) {
	if table, err := Read(); err != nil || table.Holding("/proc/self").FSType != "proc" {
		t.Errorf("/proc is on %+v, %v", table.Holding("/proc/self"), err)
	}
	if table, err := ReadProcess(os.Getpid()); err != nil || !table.IsMountPoint("/proc") {
		t.Errorf("/proc is not among %d mounts, %v", len(table), err)
	}
	if table, err := ReadProcess(0); err == nil || len(table) > 0 {
		t.Errorf("a missing process has %d mounts, %v", len(table), err)
	}
}

func TestFreeSpaceExcludesTheReserve(t *testing.T) {
	got := describe(unix.Statfs_t{Type: unix.NFS_SUPER_MAGIC, Bsize: 4096, Blocks: 1 << 30, Bfree: 30, Bavail: 20, Flags: unix.ST_RDONLY})
	if want := (FileSystem{Type: unix.NFS_SUPER_MAGIC, Free: 20 * 4096, Total: 4 << 40, ReadOnly: true}); got != want || !got.IsNFS() || got.IsTmpfs() {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestStatfs(t *testing.T) {
	dir, err := os.Open("/dev/shm")
	if err != nil {
		t.Fatal(err)
	}
	defer dir.Close()
	byPath, err := Statfs(dir.Name())
	if err != nil || !byPath.IsTmpfs() || byPath.ReadOnly {
		t.Errorf("/dev/shm: %+v, %v", byPath, err)
	}
	if byFile, err := Fstatfs(dir); err != nil || !byFile.IsTmpfs() || byFile.Total != byPath.Total {
		t.Errorf("the open /dev/shm: %+v, %v, want %+v", byFile, err, byPath)
	}
	if got, err := Statfs(filepath.Join(t.TempDir(), "missing")); err != unix.ENOENT || got != (FileSystem{}) {
		t.Errorf("a missing path: %+v, %v", got, err)
	}
}

// An empty table would let the checks for soft NFS mounts and for mounted devices pass.
func TestOddLineHidesNoOtherMount(t *testing.T) {
	table := Parse([]byte(`22 1 8:1 / / rw - ext4 /dev/sda1 rw
23 22 0:9 / /odd rw
40 22 0:50 / /mnt/nas rw - nfs4 nas:/vm rw,soft
`))
	if got := table.Holding("/mnt/nas/a"); len(table) != 2 || got.FSType != "nfs4" {
		t.Errorf("among %d mounts, /mnt/nas/a is on %+v", len(table), got)
	}
}
