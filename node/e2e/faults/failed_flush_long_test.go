//go:build long

package faults

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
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

// pinInPageCache keeps the start of a file in the page cache until unpin is called. The data of a failed flush is in clean
// pages, which the kernel may reclaim at any time, and the release would then read the drive by chance.
func (s *site) pinInPageCache(path string) (unpin func()) {
	file, err := os.Open(path)
	s.must(err)
	defer file.Close()
	pages, err := syscall.Mmap(int(file.Fd()), 0, 64<<10, syscall.PROT_READ, syscall.MAP_SHARED)
	s.must(err)
	unpin = sync.OnceFunc(func() { s.must(syscall.Munmap(pages)) })
	s.t.Cleanup(unpin)
	s.must(syscall.Mlock(pages))
	return unpin
}

// failFlush starts a guest on a thin pool, and lets one of its flushes find no space. The pool has space again afterwards.
func failFlush(s *site, level string) (d driveSite, unpin func()) {
	d, unpin = driveSite{site: s}, func() {}
	pool, exhaust, extend := s.mountThinPool()
	d.must(d.FormCluster(d.t.Context()))
	d.mustVmctl(d.A, "ha", "timing", "6s")
	d.mustVmctl(d.A, "pool", "add", "p", "dir:"+pool)
	d.mustVmctl(d.B, "pool", "add", "p", "dir:"+s.t.TempDir())
	d.guest = d.startGuest(level)
	if s.isRelease() {
		unpin = s.pinInPageCache(d.guest.Disks[0].Path)
	}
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
	return d, unpin
}

// TestFlushWithoutSpace checks that a flush that finds no space counts as a disk failure. Linux drops its data.
func TestFlushWithoutSpace(t *testing.T) {
	const stays = "the guest does not fail over"
	compareWithRelease(t, lab.ThirdRelease, unprepared, []fault{{"restart", stays, func(s *site) string {
		d, _ := failFlush(s, "restart")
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
	compareWithRelease(t, lab.ThirdRelease, unprepared, []fault{{"none", stale, func(s *site) string {
		d, unpin := failFlush(s, "none")
		d.mustVmctl(d.A, "vm", "kill", lab.GuestName)
		d.mustVmctl(d.A, "vm", "start", lab.GuestName)
		if problem := d.awaitShell(); problem != "" {
			return problem
		}
		const read = "dd if=/dev/vda bs=64k count=1 iflag=direct 2>/dev/null | md5sum"
		cached := d.mustRun(read)
		unpin()
		_ = disk.DropPageCache(d.t.Context(), d.guest.Disks[0].Path) // its sync may report the failed flush
		if stored := d.mustRun(read); stored != cached {
			return fmt.Sprintf("%s: %s, and then %s", stale, cached, stored)
		}
		return ""
	}}})
}
