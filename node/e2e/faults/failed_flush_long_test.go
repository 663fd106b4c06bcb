//go:build long

package faults

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/vm/disk"
)

// mountThinPool returns a file system that has free space, on a device that has none between exhaust and extend.
func (s *site) mountThinPool() (dir string, exhaust, extend func()) {
	backing, dir := filepath.Join(s.dir, "backing"), filepath.Join(s.dir, "thin")
	s.t.Cleanup(func() { _ = exec.Command("umount", "--lazy", dir, backing).Run() })
	out, err := exec.Command("sh", "-ec", `mkdir "$1" "$2"; mount -t tmpfs -o size=130M thin "$1"; truncate -s 128M "$1/image"
		mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0 "$1/image"; fallocate -l 128M "$1/image"; mount -o loop "$1/image" "$2"`,
		"sh", backing, dir).CombinedOutput()
	if err != nil {
		s.t.Fatalf("make a thin pool: %v: %s", err, out)
	}
	filler := filepath.Join(backing, "filler")
	exhaust = func() {
		s.must(errors.Join(exec.Command("sync", "--file-system", dir).Run(), exec.Command("fstrim", dir).Run()))
		if err := os.WriteFile(filler, make([]byte, 130<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
			s.t.Fatalf("fill the device: %v", err)
		}
	}
	return dir, exhaust, func() { s.must(os.Remove(filler)) }
}

// failFlush starts a guest on a thin pool, and lets one of its flushes find no space. The pool has space again afterwards.
func failFlush(s *site, level string) driveSite {
	d := driveSite{site: s}
	pool, exhaust, extend := s.mountThinPool()
	d.must(d.FormCluster(d.t.Context()))
	d.mustVmctl(d.A, "ha", "timing", "6s")
	d.mustVmctl(d.A, "pool", "add", "p", "dir:"+pool)
	d.mustVmctl(d.B, "pool", "add", "p", "dir:"+s.t.TempDir())
	d.guest = d.startGuest(level)
	exhaust()
	conn, err := d.send("yes | dd of=/dev/vda bs=64k count=1 iflag=fullblock conv=fsync")
	d.must(err)
	defer conn.Close()
	d.must(lab.Eventually(d.t.Context(), defaultTimeout, func() error {
		v, err := d.A.GetTestGuest(d.t.Context())
		if err == nil && v.State == "running" && v.Owner == d.A.Name {
			return errors.New("the flush has not failed")
		}
		return err
	}))
	extend()
	return d
}

// TestFlushWithoutSpace checks that a flush that finds no space counts as a disk failure. Linux drops its data.
func TestFlushWithoutSpace(t *testing.T) {
	const stays = "the guest does not fail over"
	runFaults(t, unprepared, []fault{{"restart", func(s *site) string {
		d := failFlush(s, "restart")
		problem := d.eventually(20*time.Second, func() string {
			if d.B.ActiveQEMUPID(d.t.Context(), d.guest.UUID) == 0 {
				return stays
			}
			return ""
		})
		if problem != "" {
			return problem
		}
		return d.awaitShell()
	}}})
}

// TestBootAfterFailedFlush checks that an unprotected guest boots from what its drive has, and not from the page cache.
func TestBootAfterFailedFlush(t *testing.T) {
	const stale = "the guest has read data that the drive lacks"
	runFaults(t, unprepared, []fault{{"none", func(s *site) string {
		d := failFlush(s, "none")
		d.mustVmctl(d.A, "vm", "kill", lab.GuestName)
		d.mustVmctl(d.A, "vm", "start", lab.GuestName)
		if problem := d.awaitShell(); problem != "" {
			return problem
		}
		const read = "dd if=/dev/vda bs=64k count=1 iflag=direct 2>/dev/null | md5sum"
		cached := d.mustRun(read)
		_ = disk.DropPageCache(d.t.Context(), d.guest.Disks[0].Path) // its sync may report the failed flush
		if stored := d.mustRun(read); stored != cached {
			return fmt.Sprintf("%s: %s, and then %s", stale, cached, stored)
		}
		return ""
	}}})
}
