//go:build long

package faults

import (
	"bytes"
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestDamagedImagesSpareTheReplica damages or edits the images of stopped guests. The good copy must prevail.
func TestDamagedImagesSpareTheReplica(t *testing.T) {
	create := func(s *site, guest, diskOptions string) userDisk {
		u := createWithData(s, guest, diskOptions, "--protection", "restart")
		s.must(lab.Eventually(s.t.Context(), defaultTimeout, func() error { return hasSynced(s.t.Context(), s.A, guest, 1) }))
		return u
	}
	expectOnB := func(u userDisk, want []byte) string {
		return u.eventually(20*time.Second, func() string {
			v := u.show(u.B)
			if v.Owner != u.B.Name || v.Redundancy == nil || !v.Redundancy.ReplicaCurrent {
				return "the guest is not protected on b"
			} else if image, _ := os.ReadFile(v.Disks[1].Path); !bytes.Equal(image, want) {
				return "the disk has lost its data"
			} else if out, _ := u.vmctl(u.A, "status"); strings.Contains(out, "disk-failed") {
				return out
			}
			return ""
		})
	}
	expectRefusal := func(u userDisk, args ...string) string {
		if out, code := u.vmctl(u.A, args...); code == 0 || !strings.Contains(out, "`vmctl migrate "+u.guest+"`") {
			return strings.Join(args, " ") + " does not name the migration: " + out
		}
		return ""
	}
	halve := func(path string) error { return os.Truncate(path, 1<<19) }
	migrateAfter := func(guest, format string, damage func(path string) error) func(*site) string {
		return func(s *site) string {
			u := create(s, guest, ",format="+format)
			s.must(damage(u.path))
			if problem := cmp.Or(
				s.eventually(10*time.Second, func() string {
					if out, _ := s.vmctl(s.B, "status"); !strings.Contains(out, "NOT PROTECTED") || !strings.Contains(out, "`vmctl migrate "+guest+"`") {
						return out
					}
					return ""
				}),
				expectRefusal(u, "vm", "disk", "resize", guest, "data", "+1M"), expectRefusal(u, "vm", "disk", "add", guest, "1M"),
				expectRefusal(u, "vm", "disk", "move", guest, "data", s.t.TempDir()),
			); problem != "" {
				return problem
			}
			u.mustRun(s.A, "migrate", guest)
			return expectOnB(u, dataOf(guest))
		}
	}
	loseLedger := func(guest, format string) func(*site) string {
		return func(s *site) string {
			u := create(s, guest, ",format="+format)
			ledger := u.ledgerPath(s.A)
			s.restartAgent(s.A, func() { s.must(cmp.Or(os.Remove(ledger), halve(u.path))) })
			s.vmctl(s.A, "vm", "start", guest)
			return expectOnB(u, dataOf(guest))
		}
	}
	emptyUnderGuest := func(guest, format string) func(*site) string {
		return func(s *site) string {
			u := create(s, guest, ",format="+format)
			u.mustRun(s.A, "vm", "start", guest)
			s.awaitProtected(s.A, guest)
			u.mustRun(s.A, "snapshot", "create", guest, "intact", "--no-memory")
			before, err := os.Stat(u.path)
			s.must(err)
			s.must(cmp.Or(os.Truncate(u.path, 0), os.Truncate(u.path, before.Size()))) // as a write at its end would
			s.vmctl(s.A, "vm", "verify", guest)
			return expectOnB(u, dataOf(guest))
		}
	}
	// rot damages an image behind a QEMU's back, so that no fingerprint shows it.
	rot := func(u userDisk, offset int64) {
		u.mustRun(u.A, "vm", "start", u.guest)
		u.awaitProtected(u.A, u.guest)
		image, err := os.OpenFile(u.path, os.O_WRONLY, 0)
		u.must(err)
		_, err = image.WriteAt(bytes.Repeat([]byte{0xff}, 16), offset)
		u.must(cmp.Or(err, image.Close()))
	}
	rotHeader := func(guest string, command ...string) func(*site) string {
		return func(s *site) string {
			u := create(s, guest, ",format=qcow2")
			rot(u, 0)
			u.mustRun(s.A, "vm", "kill", guest)
			s.vmctl(s.A, append(command, guest)...)
			return expectOnB(u, dataOf(guest))
		}
	}
	// A damaged compressed cluster is unreadable, like a bad sector. The resync after a crash meets it in a hot extent.
	rotData := func(guest string, command ...string) func(*site) string {
		return func(s *site) string {
			u, raw := userDisk{site: s, guest: guest, path: filepath.Join(s.dir, guest+".qcow2")}, filepath.Join(s.dir, guest)
			s.must(cmp.Or(lab.WriteRandomBootDisk(raw, 2<<20, 1<<20), os.Truncate(raw, 3<<20)))
			u.runTool("qemu-img", "convert", "-O", "qcow2", raw, u.path)
			before, err := os.Stat(u.path)
			s.must(err)
			u.runTool("qemu-io", "-c", "write -c -P 7 3008k 64k", u.path)
			u.mustRun(s.A, "vm", "create", guest, "--memory", "32M", "--disk", "format=qcow2,path="+u.path, "--protection", "restart", "--restart", "never")
			defer u.remove()
			rot(u, before.Size())
			u.awaitHotSet(s.A)
			s.must(syscall.Kill(u.show(s.A).PID, syscall.SIGKILL))
			s.vmctl(s.A, "vm", "kill", guest)
			s.vmctl(s.A, append(command, guest)...)
			return u.eventually(20*time.Second, func() string {
				if v := u.show(s.B); v.Owner != s.B.Name || (v.PID == 0) != (command[0] == "migrate") {
					return "the guest is " + string(v.State) + " on " + v.Owner
				} else if image, _ := os.ReadFile(v.Disks[0].Path); !bytes.HasSuffix(image, bytes.Repeat([]byte{7}, 64<<10)) {
					return "the disk has lost its data"
				}
				return ""
			})
		}
	}
	runFaults(t, formWithLongLeases, []fault{
		{name: "a drain follows an edit", reproduce: func(s *site) string { // first, so that no other guest delays the drain
			u := create(s, "edited", ",format=raw")
			s.must(os.WriteFile(u.path, dataOf("edit"), 0))
			u.mustRun(s.A, "node", "maintenance", "on")
			u.mustRun(s.A, "node", "maintenance", "off")
			return expectOnB(u, dataOf("edit"))
		}},
		{name: "a raw image is cut short", reproduce: migrateAfter("short", "raw", halve)},
		{name: "a qcow2 image is cut short", reproduce: migrateAfter("torn", "qcow2", halve)},
		{name: "an image is deleted", reproduce: migrateAfter("missing", "raw", os.Remove)},
		{name: "a start follows the damage", reproduce: func(s *site) string {
			u := create(s, "started", ",format=raw")
			s.must(halve(u.path))
			s.vmctl(s.A, "vm", "start", u.guest)
			return expectOnB(u, dataOf(u.guest))
		}},
		{name: "a snapshot follows the damage", reproduce: func(s *site) string {
			u := create(s, "saved", ",format=raw")
			s.must(halve(u.path))
			s.vmctl(s.A, "snapshot", "create", u.guest, "torn") // the ledger then forgets the image
			u.mustRun(s.A, "migrate", u.guest)
			return expectOnB(u, dataOf(u.guest))
		}},
		{name: "a damaged disk is detached", reproduce: func(s *site) string {
			u := create(s, "detached", ",format=raw")
			s.must(halve(u.path))
			return expectRefusal(u, "vm", "disk", "rm", u.guest, "data")
		}},
		{name: "an image is cut short under its guest", reproduce: func(s *site) string {
			u := create(s, "running", ",format=raw")
			u.mustRun(s.A, "vm", "start", u.guest)
			s.awaitProtected(s.A, u.guest)
			s.must(halve(u.path))
			s.vmctl(s.A, "vm", "kill", u.guest) // the guest may be failing over
			s.vmctl(s.A, "vm", "start", u.guest)
			return expectOnB(u, dataOf(u.guest))
		}},
		{name: "a running guest's raw image is emptied", reproduce: emptyUnderGuest("emptied1", "raw")},
		{name: "a running guest's qcow2 image is emptied", reproduce: emptyUnderGuest("emptied2", "qcow2")},
		{name: "a crash tears a qcow2 image", reproduce: func(s *site) string {
			u := create(s, "crashed", ",format=qcow2")
			u.mustRun(s.A, "vm", "start", u.guest)
			s.awaitProtected(s.A, u.guest)
			s.must(cmp.Or(halve(u.path), syscall.Kill(u.show(s.A).PID, syscall.SIGKILL)))
			return expectOnB(u, dataOf(u.guest))
		}},
		{name: "the ledger is lost with the end of a raw image", reproduce: loseLedger("forgotten", "raw")},
		{name: "the ledger is lost with the end of a qcow2 image", reproduce: loseLedger("unknown", "qcow2")},
		{name: "a start finds a rotten header", reproduce: rotHeader("head1", "vm", "start")},
		{name: "a migration finds a rotten header", reproduce: rotHeader("head2", "migrate")},
		{name: "a start finds rotten data", reproduce: rotData("data1", "vm", "start")},
		{name: "a migration finds rotten data", reproduce: rotData("data2", "migrate")},
		{name: "a backing file is cut short", reproduce: func(s *site) string {
			u, base := userDisk{site: s, guest: "overlay", path: filepath.Join(s.dir, "overlay")}, s.writeFile("base", string(dataOf("overlay")))
			u.runTool("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", base, u.path)
			u.runTool("chmod", "a-w", base)
			u.mustRun(s.A, "vm", "create", u.guest, "--memory", "32M", "--disk", "8M", "--disk", "format=qcow2,path="+u.path, "--protection", "restart")
			s.must(lab.Eventually(s.t.Context(), defaultTimeout, func() error { return hasSynced(s.t.Context(), s.A, u.guest, 1) }))
			s.must(halve(base))
			u.mustRun(s.A, "migrate", u.guest)
			return expectOnB(u, dataOf(u.guest))
		}},
		{name: "a start beside an outdated replica", reproduce: func(s *site) (problem string) {
			u := create(s, "behind", ",format=raw")
			s.restartAgent(s.B, func() {
				u.mustRun(s.A, "vm", "start", u.guest)
				u.mustRun(s.A, "vm", "kill", u.guest)
				s.must(halve(u.path))
			})
			if out, code := s.vmctl(s.A, "vm", "start", u.guest); code == 0 || !strings.Contains(out, "cut short") {
				problem = "the start does not name the damage: " + out
			}
			u.mustRun(s.A, "vm", "rm", "--force", u.guest)
			return problem
		}},
		{name: "an edited image cannot be examined", reproduce: func(s *site) string {
			u := create(s, "open", ",format=qcow2")
			closeEditor := u.openInEditor()
			s.must(halve(u.path)) // as if its tables were ahead of its data
			_, code := s.vmctl(s.A, "migrate", u.guest)
			if closeEditor(); code == 0 {
				return "the guest has left its edit behind"
			}
			return ""
		}},
		{name: "a pool is replaced by its copy", reproduce: func(s *site) string {
			addRemovablePool(s, s.B, "fast")
			pool := addRemovablePool(s, s.A, "fast")
			u := create(s, "pooled", ",format=raw,pool=fast")
			s.restartAgent(s.A, pool.unmount)
			u.mustRun(s.A, "pool", "add", "fast", "dir:"+pool.root+".away") // the pool itself
			s.must(cmp.Or(exec.Command("cp", "-a", pool.root+".away", pool.root+".copy").Run(), os.RemoveAll(pool.root+".away")))
			if problem := expectRefusal(u, "pool", "add", "fast", "dir:"+pool.root+".copy"); problem != "" {
				return problem
			}
			u.mustRun(s.A, "migrate", u.guest)
			u.mustRun(s.A, "pool", "add", "fast", "dir:"+pool.root+".copy")
			return expectOnB(u, dataOf(u.guest))
		}},
	})
}

// openInEditor lets qemu-io hold the image open for writing.
func (u userDisk) openInEditor() (closeEditor func()) {
	editor := exec.CommandContext(u.t.Context(), "qemu-io", u.path)
	commands, inErr := editor.StdinPipe()
	prompt, outErr := editor.StdoutPipe()
	u.must(cmp.Or(inErr, outErr, editor.Start()))
	_, err := prompt.Read(make([]byte, 1))
	u.must(err)
	return func() { u.must(cmp.Or(commands.Close(), editor.Wait())) }
}

func TestDiskMoveLeavesNothingBehind(t *testing.T) {
	expectRefusal := func(u userDisk, reason string) string {
		if out, code := u.vmctl(u.A, "vm", "disk", "move", u.guest, "data", u.dir); code == 0 || !strings.Contains(out, reason) {
			return "the move is not refused: " + out
		}
		return ""
	}
	runFaults(t, startStandalone, []fault{
		{name: "an editor's writes", reproduce: func(s *site) string {
			u := createWithData(s, "edited", ",format=raw")
			defer u.openInEditor()()
			return expectRefusal(u, "another program writes")
		}},
		{name: "internal snapshots", reproduce: func(s *site) string {
			u := createWithData(s, "saved", ",format=qcow2")
			u.runTool("qemu-img", "snapshot", "-c", "before", u.path)
			problem := expectRefusal(u, "internal snapshots")
			u.mustRun(s.A, "vm", "disk", "move", u.guest, "data", s.dir, "--force")
			return problem
		}},
	})
}
