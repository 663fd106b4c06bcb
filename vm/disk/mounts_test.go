package disk

import (
	"testing"

	"vmctl/store/mounts"
)

func TestMissingMount(t *testing.T) {
	const (
		fstab = `# <file system> <mount point> <type> <options> <dump> <pass>
UUID=1 / ext4 errors=remount-ro 0 1
UUID=2 none swap sw 0 0
UUID=3 /srv/fast/ xfs nofail 0 2
#UUID=4 /srv/old xfs nofail 0 2
UUID=5 /srv/my\040disks ext4 nofail 0 2
UUID=6 /home ext4 defaults 0 2
`
		mountinfo = `22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
30 22 8:2 / /home rw,relatime shared:2 - ext4 /dev/sda2 rw
`
	)
	for path, want := range map[string]string{
		"/srv/fast/web-disk0.raw":     "/srv/fast",
		"/srv/fast/a/web-disk0.raw":   "/srv/fast",
		"/srv/faster/web-disk0.raw":   "",
		"/srv/old/web-disk0.raw":      "",
		"/srv/my disks/web-disk0.raw": "/srv/my disks",
		"/home/web-disk0.raw":         "",
		"/web-disk0.raw":              "",
	} {
		if got := missingMount(path, fstab, mounts.Parse([]byte(mountinfo))); got != want {
			t.Errorf("%s: the missing mount is %q, want %q", path, got, want)
		}
	}
	later := mountinfo + `31 22 8:3 / /srv/fast rw - xfs /dev/sdb rw
32 22 8:4 / /srv/my\040disks rw - ext4 /dev/sdc rw
`
	for _, path := range []string{"/srv/fast/web-disk0.raw", "/srv/my disks/web-disk0.raw"} {
		if got := missingMount(path, fstab, mounts.Parse([]byte(later))); got != "" {
			t.Errorf("%s: %q is reported missing although it is mounted", path, got)
		}
	}
}

func TestFileServer(t *testing.T) {
	const mountinfo = `22 1 8:1 / / rw - ext4 /dev/sda1 rw
40 22 0:50 / /mnt/nas rw shared:1 - nfs4 nas:/vm rw,vers=4.2,clientaddr=10.0.0.1,addr=10.0.0.9
41 40 0:51 / /mnt/nas/tmp rw - tmpfs tmpfs rw
42 22 0:52 / /mnt/my\040share rw - cifs //nas/vm rw,addr=10.0.0.8,soft
`
	for path, want := range map[string]string{
		"/mnt/nas":        "10.0.0.9",
		"/mnt/nas/a":      "10.0.0.9",
		"/mnt/nas2":       "",
		"/mnt/nas/tmp/a":  "",
		"/mnt/my share/a": "10.0.0.8",
	} {
		if got := fileServer(mounts.Parse([]byte(mountinfo)).Holding(path)); got != want {
			t.Errorf("%s is on %q, want %q", path, got, want)
		}
	}
}
