package faults

import (
	"bytes"
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// userDisk is a guest with one disk. path and format describe the user's file on host a in which
// the disk should be stored.
type userDisk struct {
	*site
	guest, path, format string
}

// withUserDisk creates a stopped guest on host a with a path= disk in a new directory.
func withUserDisk(s *site, guest, format string, flags ...string) userDisk {
	s.t.Helper()
	u := userDisk{s, guest, filepath.Join(s.dir, guest, "own."+format), format}
	s.must(os.Mkdir(filepath.Dir(u.path), 0o755))
	u.runTool("qemu-img", "create", "-q", "-f", format, u.path, "8M")
	s.must(os.Chown(u.path, 1234, 1234))
	flags = s.A.WithPlainProtection(flags)
	u.mustRun(s.A, append([]string{"vm", "create", guest, "--memory", "32M", "--disk", "format=" + format + ",path=" + u.path}, flags...)...)
	return u
}

func (u userDisk) runTool(args ...string) {
	u.t.Helper()
	if out, err := exec.CommandContext(u.t.Context(), args[0], args[1:]...).CombinedOutput(); err != nil {
		u.t.Fatalf("%s: %v: %s", args, err, out)
	}
}

// mustRun runs a vmctl command that must succeed, and returns its output. It retries while the
// command is refused because the previous migration is still finishing.
func (u userDisk) mustRun(h *lab.Host, args ...string) (out string) {
	u.t.Helper()
	u.must(lab.Eventually(u.t.Context(), 20*time.Second, func() error {
		var code int
		if out, code = u.vmctl(h, args...); code != 0 && strings.Contains(out, "Try again") {
			return fmt.Errorf("%s", out)
		} else if code != 0 {
			u.t.Fatalf("vmctl %s: %s", args, out)
		}
		return nil
	}))
	return out
}

func (u userDisk) show(h *lab.Host) api.VM {
	u.t.Helper()
	v, err := h.API().VM(u.t.Context(), u.guest)
	u.must(err)
	return v
}

// writePattern fills the second MiB of the stopped guest's disk with the byte pattern.
func (u userDisk) writePattern(h *lab.Host, pattern int) {
	u.t.Helper()
	file := u.show(h).Disks[0]
	u.runTool("qemu-io", "-f", file.Format, "-c", fmt.Sprintf("write -P %d 1M 1M", pattern), file.Path)
}

// expectPattern returns "" if the second MiB of the image is filled with the byte pattern, and a
// description of the problem otherwise.
func (u userDisk) expectPattern(path, format string, pattern int) string {
	out, err := exec.CommandContext(u.t.Context(), "qemu-io", "-r", "-U", "-f", format, "-c", fmt.Sprintf("read -P %d 1M 1M", pattern), path).CombinedOutput()
	if err != nil || strings.Contains(string(out), "failed") {
		return fmt.Sprintf("%s lacks the data: %v: %s", path, err, out)
	}
	return ""
}

// expectInPlace returns "" if the disk is stored in the user's path= file and contains the byte
// pattern, and a description of the problem otherwise.
func (u userDisk) expectInPlace(pattern int) string {
	if file := u.show(u.A).Disks[0]; file.Path != u.path || file.Format != u.format {
		return fmt.Sprintf("the disk is in %s (%s), not in %s", file.Path, file.Format, u.path)
	}
	return u.expectPattern(u.path, u.format, pattern)
}

// expectOnlyFiles waits until the directory of the user's path= file contains exactly the given
// names, which must be sorted. It returns "" on success, and a description of the problem
// otherwise.
func (u userDisk) expectOnlyFiles(names ...string) string {
	return u.eventually(10*time.Second, func() string {
		entries, err := os.ReadDir(filepath.Dir(u.path))
		u.must(err)
		var have []string
		for _, e := range entries {
			have = append(have, e.Name())
		}
		if fmt.Sprint(have) != fmt.Sprint(names) {
			return fmt.Sprintf("the directory has %v, want %v", have, names)
		}
		return ""
	})
}

// expectOwnershipKept returns a description of the problem if the UID or GID of the user's path=
// file has changed, and "" otherwise.
func (u userDisk) expectOwnershipKept() string {
	out, err := exec.CommandContext(u.t.Context(), "stat", "-Lc", "%u:%g", u.path).Output()
	if err != nil || string(out) != "1234:1234\n" {
		return fmt.Sprintf("the file belongs to %s: %v", out, err)
	}
	return ""
}

// awaitSourceCleanup waits until host a has deleted its copy of the migrated guest's disks.
func (u userDisk) awaitSourceCleanup() {
	u.t.Helper()
	disks := filepath.Join(u.A.StateDir(), "guests", u.show(u.B).UUID, "disks")
	u.must(lab.Eventually(u.t.Context(), 20*time.Second, func() error {
		if _, err := os.Stat(disks); err == nil {
			return fmt.Errorf("%s still exists", disks)
		}
		return nil
	}))
}

// roundTrip migrates the stopped guest to host b, writes the pattern to its disk, and migrates it
// back. The disk must end up in the user's file.
func (u userDisk) roundTrip(pattern int) string {
	u.mustRun(u.A, "migrate", u.guest)
	u.awaitSourceCleanup()
	u.writePattern(u.B, pattern)
	u.mustRun(u.B, "migrate", u.guest)
	return u.expectInPlace(pattern)
}

// expectRestoreInPlace takes a snapshot, overwrites the disk, and restores the snapshot. The
// restored disk must be in the user's file.
func (u userDisk) expectRestoreInPlace() string {
	u.writePattern(u.A, 1)
	u.mustRun(u.A, "snapshot", "create", u.guest, "one")
	u.writePattern(u.A, 2)
	u.mustRun(u.A, "snapshot", "restore", u.guest, "one", "--discard-current")
	if problem := u.expectInPlace(1); problem != "" {
		return problem
	}
	return u.expectOnlyFiles(filepath.Base(u.path))
}

// withRelocatedDisk creates a stopped guest on host a and relocates its disk to a new directory.
func withRelocatedDisk(s *site, guest, format string) userDisk {
	u := userDisk{s, guest, filepath.Join(s.dir, guest, guest+"-disk0."+format), format}
	s.must(os.Mkdir(filepath.Dir(u.path), 0o755))
	u.mustRun(s.A, "vm", "create", guest, "--memory", "32M", "--disk", "8M", "--protection", "none")
	u.mustRun(s.A, "vm", "disk", "move", guest, "disk0", filepath.Dir(u.path), "--format", format, "--force")
	return u
}

// formWithLongLeases forms a cluster whose leases are long enough for a busy test machine.
func formWithLongLeases(s *site) {
	s.must(s.FormCluster(s.t.Context()))
	userDisk{site: s}.mustRun(s.A, "ha", "timing", "6s")
}

// TestDiskStaysInPlace checks that the disk of a stopped guest stays in the file that the user
// chose across migrations and restores. TestDiskStaysInPlaceLong covers running guests.
func TestDiskStaysInPlace(t *testing.T) {
	runFaults(t, formWithLongLeases, []fault{
		{"a migration abandons a raw file", func(s *site) string {
			return withUserDisk(s, "raw", "raw").roundTrip(7)
		}},
		{"a migration abandons a qcow2 file", func(s *site) string {
			u := withUserDisk(s, "qcow", "qcow2")
			if problem := u.roundTrip(7); problem != "" {
				return problem
			}
			return cmp.Or(u.expectOwnershipKept(), u.expectOnlyFiles("own.qcow2"))
		}},
		{"a migration undoes a disk move", func(s *site) string {
			return withRelocatedDisk(s, "moved", "raw").roundTrip(7)
		}},
		{"a restore abandons a raw file", func(s *site) string {
			u := withUserDisk(s, "rawback", "raw")
			return cmp.Or(u.expectRestoreInPlace(), u.expectOwnershipKept())
		}},
		{"a restore undoes a disk move", func(s *site) string {
			return withRelocatedDisk(s, "movedback", "qcow2").expectRestoreInPlace()
		}},
		{"the spec names an unused file, and vm rm deletes the only current copy", func(s *site) string {
			u := withUserDisk(s, "away", "raw")
			u.mustRun(s.A, "migrate", u.guest)
			u.writePattern(s.B, 9)
			shown := u.mustRun(s.A, "vm", "show", u.guest)
			if strings.Contains(shown, u.path) {
				return "the spec names " + u.path
			}
			u.mustRun(s.B, "vm", "set", u.guest, "--bus", "sata") // this command sends the disk specs back as `vm show` reports them
			out, left := u.mustRun(s.A, "vm", "rm", u.guest), filepath.Join(s.B.StateDir(), "removed", "away-disk0.raw")
			if !strings.Contains(out, left) || !strings.Contains(out, u.path) {
				return "vm rm does not name what it leaves: " + out
			}
			return cmp.Or(u.expectPattern(left, "raw", 9), u.expectOnlyFiles("own.raw"))
		}},
		{"vm rm does not say what it deletes", func(s *site) string {
			u := withRelocatedDisk(s, "doomed", "raw")
			if out := u.mustRun(s.A, "vm", "rm", u.guest); !strings.Contains(out, "deleted  "+u.path) {
				return "vm rm does not name the disk: " + out
			}
			return u.expectOnlyFiles()
		}},
	})
}

// TestOfflineEditMigrates checks that offline migration carries over an edit that the user made to
// the disk of a stopped guest, although the replica was in sync when the guest stopped.
func TestOfflineEditMigrates(t *testing.T) {
	migrated := func(s *site, u userDisk) string {
		u.mustRun(s.A, "vm", "start", u.guest)
		s.awaitProtected(s.A, u.guest)
		u.mustRun(s.A, "vm", "kill", u.guest)
		u.writePattern(s.A, 7)
		u.mustRun(s.A, "migrate", u.guest)
		if problem := u.expectPattern(u.show(s.B).Disks[0].Path, "raw", 7); problem != "" {
			return "the edit is lost: " + problem
		}
		return ""
	}
	runFaults(t, formWithLongLeases, []fault{
		{"a path= file", func(s *site) string {
			return migrated(s, withUserDisk(s, "db", "raw", "--protection", "restart"))
		}},
		{"a disk that vmctl made", func(s *site) string {
			u := withRelocatedDisk(s, "web", "raw")
			u.mustRun(s.A, "vm", "set", "web", "--protection", "restart")
			return migrated(s, u)
		}},
	})
}

// TestConflictingPaths checks that commands refuse a path that vmctl would later delete, or that
// another disk depends on.
func TestConflictingPaths(t *testing.T) {
	var disksDir string // the disk directory of guest "old"
	run := func(want, line string) func(*site) string {
		return func(s *site) string {
			fill := strings.NewReplacer("INSIDE", disksDir, "DIR", s.dir).Replace
			return expectOutput(want, strings.Fields(fill(line))...)(s)
		}
	}
	const deletes, backing = "whose files vmctl deletes", "is a backing file"
	runFaults(t, func(s *site) {
		startStandalone(s)
		s.shellInDir(`for n in 1 2 3; do qemu-img create -q -f raw base$n 1M; qemu-img create -q -f qcow2 -F raw -b base$n over$n; done; chmod a-w base?
			mkdir ds1 ds2; printf SYSTEM >system; printf DATA >data; truncate -s 1M system data
			qemu-img convert -O vmdk system ds1/web.vmdk; qemu-img convert -O vmdk data ds2/web.vmdk`)
		s.writeFile("ds1/web.vmx", `config.version = "8"
			memsize = "32"
			scsi0:0.fileName = "web.vmdk"
			scsi0:1.fileName = "/vmfs/volumes/ds2/web/web.vmdk"`)
		if out, code := s.vmctl(s.A, "vm", "create", "old", "--memory", "32M", "--disk", "1M",
			"--disk", "format=qcow2,path="+s.dir+"/over1", "--disk", "format=qcow2,path="+s.dir+"/over2"); code != 0 {
			s.t.Fatal(out)
		}
		v, err := s.A.API().VM(s.t.Context(), "old")
		s.must(err)
		disksDir = filepath.Dir(v.Disks[0].Path)
		s.shellInDir("ln -s " + disksDir + "/b link; cd " + disksDir + "; truncate -s 1M a b; mkdir backups")
	}, []fault{
		{"an export into a guest's directory", run(deletes, "export old INSIDE/old.vmctl")},
		{"backups in a guest's directory", run(deletes, "backup target add in dir:INSIDE/backups")},
		{"a disk in another guest's directory", run(deletes, "vm create a --memory 32M --disk format=raw,path=INSIDE/a")},
		{"a link into the guest's own directory", run(deletes, "vm disk add old format=raw,path=DIR/link")},
		{"another guest's backing file", run(backing, "vm create b --memory 32M --disk format=raw,path=DIR/base1")},
		{"the guest's own backing file", run(backing, "vm disk add old format=raw,path=DIR/base2")},
		{"an overlay together with its backing file", run(backing, "vm create c --memory 32M --disk format=raw,path=DIR/base3 --disk format=qcow2,path=DIR/over3")},
		{"one file for the disks of two datastores", run("would both be read", "import DIR/ds1/web.vmx --dry-run")},
		{"the disk of the second datastore", func(s *site) string {
			if out := expectSuccess("import", s.dir+"/ds1/web.vmx", "--disk-dir", s.dir+"/ds2")(s); out != "" {
				return out
			}
			v, err := s.A.API().VM(s.t.Context(), "web")
			s.must(err)
			data, err := os.ReadFile(v.Disks[1].Path)
			s.must(err)
			if got := string(bytes.TrimRight(data, "\x00")); got != "DATA" {
				return "the data disk has " + got
			}
			return ""
		}},
		{"an import removes the snapshot that was exported", func(s *site) string {
			for _, line := range []string{
				"vm create f --memory 32M --disk 1M",
				"snapshot create f mine",
				"export f " + s.dir + "/f.vmctl --snapshot mine",
				"import " + s.dir + "/f.vmctl --name g",
			} {
				if out := expectSuccess(strings.Fields(line)...)(s); out != "" {
					return out
				}
			}
			if out, _ := s.vmctl(s.A, "snapshot", "ls", "f"); !strings.Contains(out, "mine") {
				return "the snapshot is gone: " + out
			}
			return ""
		}},
		{"a password in the URL of a CD", func(s *site) string {
			out, _ := s.vmctl(s.A, "vm", "create", "d", "--cdrom", "https://anna:hunter2@127.0.0.1/a.iso")
			if events, _ := s.vmctl(s.A, "events"); strings.Contains(out+events, "hunter2") {
				return out + events
			}
			return ""
		}},
		{"a disk that has come into a guest's directory", func(s *site) string {
			s.shellInDir("mkdir mine; truncate -s 1M mine/disk")
			if out := expectSuccess("vm", "create", "e", "--memory", "32M", "--disk", "format=raw,path="+s.dir+"/mine/disk")(s); out != "" {
				return out
			}
			s.shellInDir("mv mine " + disksDir + "; ln -s " + disksDir + "/mine mine")
			return run("First move that disk", "vm rm old")(s)
		}},
	})
}
