//go:build long

package faults

import (
	"crypto/md5"
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/drive"
	"vmctl/packaging/testguest"
)

const missedRead = "a direct read was missed"

// directReader is a Linux guest on host a that reads a slow block device into its page cache.
type directReader struct {
	*site
	guest *lab.SerialShellGuest
	sum   string // of the drive's content
}

func startDirectReader(s *site, name, level string, hotplug bool) directReader {
	s.t.Helper()
	ctx, content := s.t.Context(), make([]byte, 24<<20)
	_, _ = rand.Read(content) // never fails
	cache, err := filepath.Abs("../../../.cache/guest")
	s.must(err)
	image, err := testguest.Build(ctx, cache)
	s.must(err)
	d, err := s.A.AttachDrive(drive.Config{Size: int64(len(content))})
	s.must(err)
	s.must(os.WriteFile(d.Image(), content, 0o600))
	device, err := os.Readlink(d.Device())
	s.must(err)
	r := directReader{site: s, sum: fmt.Sprintf("%x", md5.Sum(content))}
	disk, flags := "path="+device+",format=raw,name=slow", []string{"--protection", level}
	if !hotplug {
		flags = append(flags, "--disk", disk)
	}
	r.guest, err = lab.StartSerialShellGuest(ctx, s.A, name, lab.GuestAddr, lab.GuestBootFiles{Kernel: image.Kernel, Initrd: image.Initrd}, flags...)
	s.must(err)
	if hotplug {
		s.awaitProtected(s.A, name) // dirty page tracking begins without the disk
		s.mustVmctl(s.A, "vm", "disk", "add", name, disk)
		s.must(r.guest.WaitForOutput(ctx, "ls /dev/vda", "/dev/vda"))
	}
	if level != "none" {
		s.awaitProtected(s.A, name)
	}
	s.must(d.SetSpeed(drive.Speed{ReadRate: 6e6}))
	r.run("exec 3</dev/vda; echo 1024 >/sys/block/vda/queue/read_ahead_kb") // an open device keeps its cache
	return r
}

func (r directReader) run(command string) string {
	r.t.Helper()
	out, err := r.guest.Run(r.t.Context(), command)
	r.must(err)
	return out
}

func (r directReader) readDisk()     { r.run("cat /dev/vda >/dev/null") }
func (r directReader) startReading() { r.run("(cat /dev/vda >/dev/null &)") }

// finish compares the guest's cache, on the host where it runs now, with the drive, and removes the guest.
func (r directReader) finish(owner *lab.Host) string {
	r.t.Helper()
	r.guest.Host = owner
	got := r.run("md5sum </dev/vda")
	events := r.mustVmctl(r.A, "events")
	r.mustVmctl(owner, "vm", "rm", "--force", r.guest.Name)
	if !strings.Contains(got, r.sum) {
		return fmt.Sprintf("%s: the guest's cache has the checksum %s, and its disk %s", missedRead, got, r.sum)
	}
	for line := range strings.Lines(events) {
		if strings.Contains(line, r.guest.Name) && strings.Contains(line, "tracking had missed") {
			return missedRead + ": " + line
		}
	}
	return ""
}

// TestDirectReads checks that the data of a direct read, which arrives past QEMU's page tables, reaches
// every copy of the guest's memory.
func TestDirectReads(t *testing.T) {
	for _, method := range []string{"auto", "uffd-sync"} {
		t.Run(method, func(t *testing.T) {
			t.Setenv("VMCTL_DIRTY_TRACKING", method)
			runFaults(t, formWithLongLeases, directReadFaults)
		})
	}
}

var directReadFaults = []fault{
	{"a live migration corrupts the page cache", func(s *site) string {
		r := startDirectReader(s, "migrated", "resume", false)
		r.readDisk()
		s.mustVmctl(s.A, "migrate", r.guest.Name)
		return r.finish(s.B)
	}},
	{"a snapshot corrupts the page cache", func(s *site) string {
		r := startDirectReader(s, "reverted", "none", false)
		r.startReading()
		s.mustVmctl(s.A, "snapshot", "create", r.guest.Name, "reading")
		s.mustVmctl(s.A, "snapshot", "restore", r.guest.Name, "reading", "--discard-current")
		return r.finish(s.A)
	}},
	{"the audit fails after a hot-plug and an agent restart", func(s *site) string {
		r := startDirectReader(s, "audited", "resume", true)
		r.startReading()
		s.restartAgent(s.A, func() {})
		s.awaitProtected(s.A, r.guest.Name)
		r.readDisk()
		s.vmctl(s.A, "vm", "verify", r.guest.Name)
		return r.finish(s.A)
	}},
	{"a failover with ft corrupts the page cache", func(s *site) string {
		r := startDirectReader(s, "tolerant", "ft", false)
		r.readDisk()
		read := time.Now()
		s.must(lab.Eventually(s.t.Context(), defaultTimeout, func() error {
			v, err := s.A.API().VM(s.t.Context(), r.guest.Name)
			if err != nil {
				return err
			}
			return lab.ReplicaSyncedSince(read)(v)
		}))
		s.reboot(s.A, func() {
			if problem := s.eventually(defaultTimeout, s.checkRunning(s.B, r.guest.Name)); problem != "" {
				s.t.Fatal(problem)
			}
		})
		return r.finish(s.B)
	}},
}
