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

	"vmctl/node/e2e/lab"
)

// expectEventuallyInPlace waits until the disk is back in the user's file and contains the pattern.
func (u userDisk) returned(pattern int) string {
	return u.within(30*time.Second, func() string { return u.atHome(pattern) })
}

// liveRoundTrip live-migrates the guest to host b and back, and writes to the disk in between. The
// disk must end up in the user's file, with the write and the original ownership.
func (u userDisk) liveTrip(flags ...string) string {
	migrate := append([]string{"migrate", u.guest}, flags...)
	u.do(u.A, "vm", "start", u.guest)
	defer u.do(u.A, "vm", "kill", u.guest)
	u.do(u.A, migrate...)
	u.do(u.B, "vm", "kill", u.guest)
	u.write(u.B, 7)
	u.do(u.B, "vm", "start", u.guest)
	u.do(u.B, migrate...)
	return cmp.Or(u.returned(7), u.owned())
}

func TestDiskStaysInPlaceLong(t *testing.T) {
	const elsewhere = "the disk is in"
	regress(t, formedWithLongLeases, []fault{
		{"live migration of a raw file behind a link", elsewhere, func(s *site) string {
			u := withUserDisk(s, "linked", "raw")
			real := filepath.Join(s.dir, "linked.img")
			s.must(os.Rename(u.path, real))
			s.must(os.Symlink(real, u.path))
			return cmp.Or(u.liveTrip(), u.holds(real, "raw", 7))
		}},
		{"post-copy migration of a raw file", elsewhere, func(s *site) string {
			return withUserDisk(s, "post", "raw").liveTrip("--mode", "postcopy")
		}},
		{"live migration of a qcow2 file with a backing file and a snapshot", elsewhere, func(s *site) string {
			u := withUserDisk(s, "backed", "qcow2")
			base := filepath.Join(filepath.Dir(u.path), "base.raw")
			u.tool("qemu-img", "create", "-q", "-f", "raw", base, "8M")
			u.tool("qemu-io", "-f", "raw", "-c", "write -P 3 1M 1M", base)
			u.tool("qemu-img", "rebase", "-u", "-F", "raw", "-b", base, u.path)
			u.tool("qemu-img", "snapshot", "-c", "mine", u.path)
			if wrong := u.liveTrip(); wrong != "" {
				return wrong
			}
			return cmp.Or(u.only("base.raw", "own.qcow2", "own.qcow2.old"), u.holds(base, "raw", 3), u.holds(u.path+".old", "qcow2", 3))
		}},
		{"restore of a running guest with a qcow2 file", elsewhere, func(s *site) string {
			u := withUserDisk(s, "memory", "qcow2")
			u.write(s.A, 1)
			u.do(s.A, "vm", "start", u.guest)
			u.do(s.A, "snapshot", "create", u.guest, "one")
			u.do(s.A, "vm", "kill", u.guest)
			u.write(s.A, 2)
			u.do(s.A, "vm", "start", u.guest)
			defer u.do(s.A, "vm", "kill", u.guest)
			u.do(s.A, "snapshot", "restore", u.guest, "one")
			return cmp.Or(u.atHome(1), u.owned(), u.only("own.qcow2"))
		}},
		{"a file that was changed meanwhile is not overwritten", "not returned", func(s *site) string {
			u := withUserDisk(s, "changed", "raw")
			u.do(s.A, "migrate", u.guest)
			u.vacated()
			u.write(s.B, 7)
			u.tool("qemu-io", "-f", "raw", "-c", "write -P 5 1M 1M", u.path)
			u.do(s.B, "migrate", u.guest)
			if wrong := u.holds(u.path, "raw", 5); wrong != "" {
				return wrong
			}
			if out, code := s.vmctl(s.A, "vm", "disk", "move", u.guest, "disk0", "original"); code != 0 {
				return "not returned: " + out
			}
			return cmp.Or(u.atHome(7), u.holds(u.path+".old", "raw", 5), u.only("own.raw", "own.raw.old"))
		}},
		{"vm disk rm on the other host, and the file is added again at home", "lacks the data", func(s *site) string {
			u := withUserDisk(s, "detached", "raw")
			u.write(s.A, 1)
			u.do(s.A, "migrate", u.guest)
			u.write(s.B, 7)
			u.do(s.B, "vm", "disk", "rm", u.guest, "disk0", "--delete")
			if wrong := u.holds(filepath.Join(s.B.StateDir(), "removed", "detached-disk0.raw"), "raw", 7); wrong != "" {
				return wrong
			}
			u.do(s.B, "vm", "disk", "add", u.guest, "8M")
			u.do(s.B, "migrate", u.guest)
			u.do(s.A, "vm", "disk", "rm", u.guest, "disk0", "--delete")
			u.do(s.A, "vm", "disk", "add", u.guest, "format=raw,path="+u.path)
			return cmp.Or(u.atHome(1), u.roundTrip(8))
		}},
		{"instant restore of a removed guest", "no warning", func(s *site) string {
			u, target := withUserDisk(s, "instant", "raw"), filepath.Join(s.dir, "share")
			s.must(os.Mkdir(target, 0o700))
			u.write(s.A, 1)
			u.do(s.A, "backup", "place", "add", "share", "dir:"+target, "--key-file", filepath.Join(s.dir, "share-key"))
			u.do(s.A, "backup", "run", u.guest)
			u.write(s.A, 2)
			u.do(s.A, "vm", "rm", u.guest)
			out := u.do(s.A, "backup", "restore", u.guest, "--instant")
			defer u.do(s.A, "backup", "place", "rm", "share")
			defer u.do(s.A, "vm", "rm", u.guest, "--force")
			if !strings.Contains(out, u.path+" is not touched") {
				return "no warning: " + out
			}
			return u.holds(u.path, "raw", 2)
		}},
		{"backup restore", elsewhere, func(s *site) string {
			u, target := withUserDisk(s, "saved", "raw"), filepath.Join(s.dir, "backups")
			s.must(os.Mkdir(target, 0o700))
			u.write(s.A, 1)
			u.do(s.A, "backup", "place", "add", "usb", "dir:"+target, "--key-file", filepath.Join(s.dir, "key"))
			u.do(s.A, "backup", "run", u.guest)
			u.write(s.A, 2)
			u.do(s.A, "backup", "restore", u.guest)
			return cmp.Or(u.atHome(1), u.owned(), u.only("own.raw"))
		}},
		{"drain and back, with a disk that grows meanwhile", elsewhere, func(s *site) string {
			u := withUserDisk(s, "drained", "raw", "--protection", "resume")
			u.write(s.A, 1)
			u.do(s.A, "vm", "start", u.guest)
			defer u.do(s.A, "vm", "rm", u.guest, "--force")
			s.protected(s.A, u.guest)
			u.do(s.A, "node", "maintenance", "on")
			u.do(s.A, "node", "maintenance", "off")
			s.protected(s.B, u.guest)
			u.do(s.B, "vm", "disk", "resize", u.guest, "disk0", "16M")
			s.must(s.A.KillAgent())
			s.must(s.A.StartAgent(s.t.Context()))
			s.protected(s.B, u.guest)
			u.do(s.B, "migrate", u.guest)
			if wrong := u.atHome(1); wrong != "" {
				return wrong
			}
			if info, err := os.Stat(u.path); err != nil || info.Size() != 16<<20 {
				return fmt.Sprintf("the file has not grown: %v", err)
			}
			return u.only("own.raw")
		}},
		{"failover and back", elsewhere, func(s *site) string {
			var guests []userDisk
			for _, format := range []string{"raw", "qcow2"} {
				u := withUserDisk(s, "failed-"+format, format, "--protection", "restart")
				u.write(s.A, 1)
				u.do(s.A, "vm", "start", u.guest)
				s.protected(s.A, u.guest)
				guests = append(guests, u)
			}
			s.reboot(s.A, func() {
				for _, u := range guests {
					if wrong := s.within(2*time.Minute, s.runs(s.B, u.guest)); wrong != "" {
						s.t.Fatal(wrong)
					}
					u.tool("qemu-io", "-f", u.format, "-c", "write -P 2 1M 1M", u.path) // a write that b never received
				}
			})
			for _, u := range guests {
				s.protected(s.B, u.guest)
				kept := filepath.Join(s.A.StateDir(), "guests", u.show(s.A).UUID, "kept-epoch-1", "disk0.moved."+u.format)
				if u.format == "raw" && !s.released() {
					u.do(s.A, "vm", "kept", u.guest, "--export", "1", "--to", s.dir)
					kept = filepath.Join(s.dir, u.guest+"-disk0-epoch-1.raw")
				}
				u.do(s.B, "migrate", u.guest)
				if wrong := cmp.Or(u.returned(1), u.owned()); wrong != "" {
					return wrong
				}
				if wrong := u.holds(kept, u.format, 2); wrong != "" {
					return wrong
				}
				u.do(s.A, "vm", "rm", u.guest, "--force")
				if wrong := cmp.Or(u.only("own."+u.format), u.holds(u.path, u.format, 1)); wrong != "" {
					return wrong
				}
			}
			return ""
		}},
	})
}

// TestDiskAbandonedByRelease checks that, after an upgrade, the data of path= disks whose files the
// release has abandoned is not lost and can be moved back to those files.
func TestDiskAbandonedByRelease(t *testing.T) {
	release, err := lab.LatestRelease.Binary(t.Context(), "../../..")
	if err != nil {
		t.Fatal(err)
	}
	var guests []userDisk
	provoke(t, release, func(s *site) {
		formedWithLongLeases(s)
		for _, name := range []string{"removed", "returned"} {
			u := withUserDisk(s, name, "raw")
			u.write(s.A, 1)
			if u.roundTrip(7) == "" {
				t.Fatal("the release did not abandon the file")
			}
			guests = append(guests, u)
		}
		s.Binary = today
		s.A.Upgrade(today) // b stays on the release
		s.must(s.A.KillAgent())
		s.must(s.A.StartAgent(t.Context()))
	}, []fault{
		{"vm rm leaves the current data", "", func(s *site) string {
			u := guests[0]
			if wrong := s.within(30*time.Second, func() string {
				if out, code := s.vmctl(s.A, "vm", "rm", u.guest); code != 0 {
					return out
				}
				return ""
			}); wrong != "" {
				return wrong
			}
			return cmp.Or(u.holds(filepath.Join(s.A.StateDir(), "removed", "removed-disk0.raw"), "raw", 7), u.holds(u.path, "raw", 1))
		}},
		{"the disk can be returned, and stays", "", func(s *site) string {
			u := guests[1]
			if out := u.do(s.A, "vm", "show", u.guest); strings.Contains(out, u.path) {
				return fmt.Sprintf("the spec names %s", u.path)
			}
			u.do(s.A, "vm", "disk", "move", u.guest, "disk0", "original")
			return cmp.Or(u.atHome(7), u.holds(u.path+".old", "raw", 1), u.roundTrip(8))
		}},
	})
}

// TestCopyBackIsInterrupted checks that copying a disk back to the user's qcow2 file completes
// after a power cut has interrupted it.
func TestReturnIsInterrupted(t *testing.T) {
	provoke(t, today, formedWithLongLeases, []fault{{"power cut", "", func(s *site) string {
		u, hold := withUserDisk(s, "cut", "qcow2"), s.file("hold", "")
		tool, err := exec.LookPath("qemu-img")
		s.must(err)
		s.must(s.A.Install("qemu-img", fmt.Sprintf("[ $1 = convert ] && [ -e %q ] && exec sleep 600\nexec %q \"$@\"\n", hold, tool)))
		s.must(s.A.Install("qemu-nbd", fmt.Sprintf("exec %q \"$@\"\n", filepath.Join(filepath.Dir(tool), "qemu-nbd")))) // the agent looks for qemu-nbd next to qemu-img
		s.must(s.A.KillAgent())
		s.must(s.A.StartAgent(s.t.Context()))
		u.write(s.A, 1)
		u.do(s.A, "migrate", u.guest)
		u.write(s.B, 7)
		if out := u.do(s.B, "migrate", u.guest); !strings.Contains(out, "until it is copied back") {
			return "no warning that the disk is not back yet: " + out
		}
		if wrong := u.holds(u.path+".outdated", "qcow2", 1); wrong != "" {
			return wrong
		}
		s.reboot(s.A, func() { s.must(os.Remove(hold)) })
		return cmp.Or(u.returned(7), u.owned(), u.only("own.qcow2"))
	}}})
}
