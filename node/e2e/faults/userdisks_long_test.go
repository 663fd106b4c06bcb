//go:build long

package faults

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// expectEventuallyInPlace waits until the disk is stored in the user's path= file again, and its
// second MiB is filled with the byte pattern.
func (u userDisk) expectEventuallyInPlace(pattern int) string {
	return u.eventually(30*time.Second, func() string { return u.expectInPlace(pattern) })
}

// liveRoundTrip live-migrates the guest to host b and back, and writes to the disk in between. The
// disk must end up in the user's path= file, which must contain the write and have its original UID
// and GID.
func (u userDisk) liveRoundTrip(flags ...string) string {
	migrate := append([]string{"migrate", u.guest}, flags...)
	u.mustRun(u.A, "vm", "start", u.guest)
	defer u.mustRun(u.A, "vm", "kill", u.guest)
	u.mustRun(u.A, migrate...)
	u.mustRun(u.B, "vm", "kill", u.guest)
	u.writePattern(u.B, 7)
	u.mustRun(u.B, "vm", "start", u.guest)
	u.mustRun(u.B, migrate...)
	return cmp.Or(u.expectEventuallyInPlace(7), u.expectOwnershipKept())
}

func TestDiskStaysInPlaceLong(t *testing.T) {
	runFaults(t, formWithLongLeases, []fault{
		{"live migration of a raw file behind a link", func(s *site) string {
			u := withUserDisk(s, "linked", "raw")
			real := filepath.Join(s.dir, "linked.img")
			s.must(os.Rename(u.path, real))
			s.must(os.Symlink(real, u.path))
			return cmp.Or(u.liveRoundTrip(), u.expectPattern(real, "raw", 7))
		}},
		{"post-copy migration of a raw file", func(s *site) string {
			return withUserDisk(s, "post", "raw").liveRoundTrip("--mode", "postcopy")
		}},
		{"live migration of a qcow2 file with a backing file and a snapshot", func(s *site) string {
			u := withUserDisk(s, "backed", "qcow2")
			base := filepath.Join(filepath.Dir(u.path), "base.raw")
			u.runTool("qemu-img", "create", "-q", "-f", "raw", base, "8M")
			u.runTool("qemu-io", "-f", "raw", "-c", "write -P 3 1M 1M", base)
			u.runTool("qemu-img", "rebase", "-u", "-F", "raw", "-b", base, u.path)
			u.runTool("qemu-img", "snapshot", "-c", "mine", u.path)
			if problem := u.liveRoundTrip(); problem != "" {
				return problem
			}
			return cmp.Or(u.expectOnlyFiles("base.raw", "own.qcow2", "own.qcow2.old"),
				u.expectPattern(base, "raw", 3), u.expectPattern(u.path+".old", "qcow2", 3))
		}},
		{"restore of a running guest with a qcow2 file", func(s *site) string {
			u := withUserDisk(s, "memory", "qcow2")
			u.writePattern(s.A, 1)
			u.mustRun(s.A, "vm", "start", u.guest)
			u.mustRun(s.A, "snapshot", "create", u.guest, "one")
			u.mustRun(s.A, "vm", "kill", u.guest)
			u.writePattern(s.A, 2)
			u.mustRun(s.A, "vm", "start", u.guest)
			defer u.mustRun(s.A, "vm", "kill", u.guest)
			u.mustRun(s.A, "snapshot", "restore", u.guest, "one")
			return cmp.Or(u.expectInPlace(1), u.expectOwnershipKept(), u.expectOnlyFiles("own.qcow2"))
		}},
		{"a file that was changed meanwhile is not overwritten", func(s *site) string {
			u := withUserDisk(s, "changed", "raw")
			u.mustRun(s.A, "migrate", u.guest)
			u.awaitSourceCleanup()
			u.writePattern(s.B, 7)
			u.runTool("qemu-io", "-f", "raw", "-c", "write -P 5 1M 1M", u.path)
			u.mustRun(s.B, "migrate", u.guest)
			if problem := u.expectPattern(u.path, "raw", 5); problem != "" {
				return problem
			}
			if out, code := s.vmctl(s.A, "vm", "disk", "move", u.guest, "disk0", "original"); code != 0 {
				return "not returned: " + out
			}
			return cmp.Or(u.expectInPlace(7), u.expectPattern(u.path+".old", "raw", 5), u.expectOnlyFiles("own.raw", "own.raw.old"))
		}},
		{"vm disk rm on the other host, and the file is added again at home", func(s *site) string {
			u := withUserDisk(s, "detached", "raw")
			u.writePattern(s.A, 1)
			u.mustRun(s.A, "migrate", u.guest)
			u.writePattern(s.B, 7)
			u.mustRun(s.B, "vm", "disk", "rm", u.guest, "disk0", "--delete")
			if problem := u.expectPattern(filepath.Join(s.B.StateDir(), "removed", "detached-disk0.raw"), "raw", 7); problem != "" {
				return problem
			}
			u.mustRun(s.B, "vm", "disk", "add", u.guest, "8M")
			u.mustRun(s.B, "migrate", u.guest)
			u.mustRun(s.A, "vm", "disk", "rm", u.guest, "disk0", "--delete")
			u.mustRun(s.A, "vm", "disk", "add", u.guest, "format=raw,path="+u.path)
			return cmp.Or(u.expectInPlace(1), u.roundTrip(8))
		}},
		{"instant restore of a removed guest", func(s *site) string {
			u, target := withUserDisk(s, "instant", "raw"), filepath.Join(s.dir, "share")
			s.must(os.Mkdir(target, 0o700))
			u.writePattern(s.A, 1)
			u.mustRun(s.A, "backup", "target", "add", "share", "dir:"+target, "--key-file", filepath.Join(s.dir, "share-key"))
			u.mustRun(s.A, "backup", "run", u.guest)
			u.writePattern(s.A, 2)
			u.mustRun(s.A, "vm", "rm", u.guest)
			out := u.mustRun(s.A, "backup", "restore", u.guest, "--instant")
			defer u.mustRun(s.A, "backup", "target", "rm", "share")
			defer u.mustRun(s.A, "vm", "rm", u.guest, "--force")
			if !strings.Contains(out, u.path+" is not touched") {
				return "no warning: " + out
			}
			return u.expectPattern(u.path, "raw", 2)
		}},
		{"backup restore", func(s *site) string {
			u, target := withUserDisk(s, "saved", "raw"), filepath.Join(s.dir, "backups")
			s.must(os.Mkdir(target, 0o700))
			u.writePattern(s.A, 1)
			u.mustRun(s.A, "backup", "target", "add", "usb", "dir:"+target, "--key-file", filepath.Join(s.dir, "key"))
			u.mustRun(s.A, "backup", "run", u.guest)
			u.writePattern(s.A, 2)
			u.mustRun(s.A, "backup", "restore", u.guest)
			return cmp.Or(u.expectInPlace(1), u.expectOwnershipKept(), u.expectOnlyFiles("own.raw"))
		}},
		{"drain and back, with a disk that grows meanwhile", func(s *site) string {
			u := withUserDisk(s, "drained", "raw", "--protection", "resume")
			u.writePattern(s.A, 1)
			u.mustRun(s.A, "vm", "start", u.guest)
			defer u.mustRun(s.A, "vm", "rm", u.guest, "--force")
			s.awaitProtected(s.A, u.guest)
			u.mustRun(s.A, "node", "maintenance", "on")
			u.mustRun(s.A, "node", "maintenance", "off")
			s.awaitProtected(s.B, u.guest)
			u.mustRun(s.B, "vm", "disk", "resize", u.guest, "disk0", "16M")
			s.must(s.A.KillAgent())
			s.must(s.A.StartAgent(s.t.Context()))
			s.awaitProtected(s.B, u.guest)
			u.mustRun(s.B, "migrate", u.guest)
			if problem := u.expectInPlace(1); problem != "" {
				return problem
			}
			if info, err := os.Stat(u.path); err != nil || info.Size() != 16<<20 {
				return fmt.Sprintf("the file has not grown: %v", err)
			}
			return u.expectOnlyFiles("own.raw")
		}},
		{"failover and back", func(s *site) string {
			var guests []userDisk
			for _, format := range []string{"raw", "qcow2"} {
				u := withUserDisk(s, "failed-"+format, format, "--protection", "restart")
				u.writePattern(s.A, 1)
				u.mustRun(s.A, "vm", "start", u.guest)
				s.awaitProtected(s.A, u.guest)
				guests = append(guests, u)
			}
			s.reboot(s.A, func() {
				for _, u := range guests {
					if problem := s.eventually(2*time.Minute, s.checkRunning(s.B, u.guest)); problem != "" {
						s.t.Fatal(problem)
					}
					u.runTool("qemu-io", "-f", u.format, "-c", "write -P 2 1M 1M", u.path) // a write that b never received
				}
			})
			for _, u := range guests {
				s.awaitProtected(s.B, u.guest)
				diverged := filepath.Join(s.A.StateDir(), "guests", u.show(s.A).UUID, "kept-epoch-1", "disk0.moved."+u.format)
				if u.format == "raw" {
					u.mustRun(s.A, "vm", "diverged", u.guest, "--export", "1", "--to", s.dir)
					diverged = filepath.Join(s.dir, u.guest+"-disk0-epoch-1.raw")
				}
				u.mustRun(s.B, "migrate", u.guest)
				if problem := cmp.Or(u.expectEventuallyInPlace(1), u.expectOwnershipKept()); problem != "" {
					return problem
				}
				if problem := u.expectPattern(diverged, u.format, 2); problem != "" {
					return problem
				}
				u.mustRun(s.A, "vm", "rm", u.guest, "--force")
				if problem := cmp.Or(u.expectOnlyFiles("own."+u.format), u.expectPattern(u.path, u.format, 1)); problem != "" {
					return problem
				}
			}
			return ""
		}},
	})
}

// TestCopyBackIsInterrupted checks that copying a disk back to the user's qcow2 file completes
// after a power cut has interrupted it.
func TestCopyBackIsInterrupted(t *testing.T) {
	runFaults(t, formWithLongLeases, []fault{{"power cut", func(s *site) string {
		u, hold := withUserDisk(s, "cut", "qcow2"), s.A.DefaultQEMUPath()+".hold" // the sandbox shows this directory
		s.must(os.WriteFile(hold, nil, 0o644))
		tool, err := exec.LookPath("qemu-img")
		s.must(err)
		s.must(s.A.InstallScript("qemu-img", fmt.Sprintf("[ $1 = convert ] && [ -e %q ] && exec sleep 600\nexec %q \"$@\"\n", hold, tool)))
		// The agent looks for qemu-nbd next to qemu-img.
		s.must(s.A.InstallScript("qemu-nbd", fmt.Sprintf("exec %q \"$@\"\n", filepath.Join(filepath.Dir(tool), "qemu-nbd"))))
		s.must(s.A.KillAgent())
		s.must(s.A.StartAgent(s.t.Context()))
		u.writePattern(s.A, 1)
		u.mustRun(s.A, "migrate", u.guest)
		u.writePattern(s.B, 7)
		if out := u.mustRun(s.B, "migrate", u.guest); !strings.Contains(out, "until it is copied back") {
			return "no warning that the disk is not back yet: " + out
		}
		if problem := u.expectPattern(u.path+".outdated", "qcow2", 1); problem != "" {
			return problem
		}
		s.reboot(s.A, func() { s.must(os.Remove(hold)) })
		return cmp.Or(u.expectEventuallyInPlace(7), u.expectOwnershipKept(), u.expectOnlyFiles("own.qcow2"))
	}}})
}

// TestUserDeletesTheReplica checks that the replica is recreated when the user mistakes the path=
// file of a migrated guest for a leftover and deletes it.
func TestUserDeletesTheReplica(t *testing.T) {
	runFaults(t, func(s *site) { s.must(s.FormCluster(s.t.Context())) }, []fault{
		{"the replica is written to a deleted file", func(s *site) string {
			u := withUserDisk(s, "db", "raw", "--protection", "restart")
			u.writePattern(s.A, 7)
			u.mustRun(s.A, "vm", "start", "db")
			s.awaitProtected(s.A, "db")
			u.mustRun(s.A, "migrate", "db")
			s.awaitProtected(s.B, "db")
			s.must(os.Remove(u.path))
			if problem := s.eventually(defaultTimeout, func() string { return u.expectPattern(u.path, "raw", 7) }); problem != "" {
				return problem
			}
			s.awaitProtected(s.B, "db")
			u.mustRun(s.B, "migrate", "db")
			return u.expectInPlace(7)
		}},
	})
}

// TestRestoreWithoutMemoryChangesNothing has admission control refuse a snapshot restore, on a host
// with memory for one running guest. The disk must stay unchanged, even after the guest's next
// start.
func TestRestoreWithoutMemoryChangesNothing(t *testing.T) {
	runFaults(t, func(s *site) {
		s.must(s.A.WriteAgentConfig("guest-memory: 600M\n"))
		startStandalone(s)
	}, []fault{
		{"a refused restore takes effect at the next start", func(s *site) string {
			u := withUserDisk(s, "db", "raw")
			u.mustRun(s.A, "vm", "start", "db")
			u.mustRun(s.A, "snapshot", "create", "db", "before")
			u.mustRun(s.A, "vm", "kill", "db")
			u.writePattern(s.A, 7)
			s.startSmallGuest(s.A, "other")
			refused := expectOutput("Nothing was changed", "snapshot", "restore", "db", "before")(s)
			u.mustRun(s.A, "vm", "kill", "other")
			u.mustRun(s.A, "vm", "start", "db")
			return cmp.Or(refused, u.expectInPlace(7))
		}},
	})
}
