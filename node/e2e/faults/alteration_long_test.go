//go:build long

package faults

import (
	"bytes"
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// expectOverwritten returns a problem unless h's diverged disks have these contents of the disk data, newest first.
func (u userDisk) expectOverwritten(h *lab.Host, contents ...[]byte) string {
	return u.eventually(20*time.Second, func() string {
		kept, dir := u.show(h).Kept, u.t.TempDir()
		if len(kept) != len(contents) || u.lastEvent(h, "replica-overwritten").Message == "" {
			return fmt.Sprintf("the diverged disks are %+v, or no event names them", kept)
		}
		for i, k := range kept {
			u.vmctl(h, "vm", "diverged", u.guest, "--export", fmt.Sprint(k.Epoch), "--to", dir)
			exported, _ := os.ReadFile(filepath.Join(dir, fmt.Sprintf("%s-data-epoch-%d.raw", u.guest, k.Epoch)))
			if whole, _ := os.ReadFile(filepath.Join(k.Path, "data.raw")); !bytes.Equal(append(exported, whole...), contents[i]) {
				return fmt.Sprint("the content of ", k.Path, " is lost")
			}
		}
		return ""
	})
}

// TestAlteredImagesLoseNoData changes the owner's images in ways that cannot be told from a repair.
func TestAlteredImagesLoseNoData(t *testing.T) {
	awaitResyncs := func(u userDisk, count int) {
		u.must(lab.Eventually(u.t.Context(), defaultTimeout, func() error { return hasSynced(u.t.Context(), u.A, u.guest, count) }))
	}
	create := func(s *site, guest, format string, flags ...string) userDisk {
		u := createWithData(s, guest, ",format="+format, append(flags, "--protection", "restart")...)
		awaitResyncs(u, 1)
		return u
	}
	runFaults(t, formWithLongLeases, []fault{
		{name: "a drive returns wrong data", reproduce: func(s *site) string {
			u := create(s, "rotten", "raw", "--start")
			defer u.remove()
			image, err := os.OpenFile(u.path, os.O_WRONLY, 0)
			s.must(err)
			_, err = image.WriteAt([]byte("rot"), 70000)
			s.must(cmp.Or(err, image.Close()))
			s.vmctl(s.A, "vm", "verify", u.guest)
			return u.expectOverwritten(s.B, dataOf(u.guest))
		}},
		{name: "a qcow2 image loses clusters before a start", reproduce: func(s *site) string {
			u := create(s, "holed", "qcow2")
			defer u.remove()
			u.runTool("qemu-io", "-c", "write -z 0 512k", u.path)
			u.mustRun(s.A, "vm", "start", u.guest)
			return u.expectOverwritten(s.B, dataOf(u.guest))
		}},
		{name: "two edits follow each other", reproduce: func(s *site) string {
			u := create(s, "twice", "raw")
			first := append([]byte("edit"), dataOf(u.guest)[4:]...)
			for i, content := range [][]byte{first, dataOf("second")} {
				s.must(os.WriteFile(u.path, content, 0))
				awaitResyncs(u, 2+i)
			}
			defer u.mustRun(s.A, "migrate", u.guest)
			return u.expectOverwritten(s.B, first, dataOf(u.guest))
		}},
		{name: "the replica has lost another disk", reproduce: func(s *site) string {
			u := create(s, "halved", "raw")
			s.must(cmp.Or(os.WriteFile(u.path, dataOf("edit"), 0), os.Remove(filepath.Join(filepath.Dir(u.ledgerPath(s.B)), "disks", "disk0.raw"))))
			return u.expectOverwritten(s.B, dataOf(u.guest))
		}},
		{name: "the replica is a user's file, and would shrink", reproduce: func(s *site) string {
			u := userDisk{site: s, guest: "own", path: s.writeFile("own.raw", string(dataOf("own")))}
			u.mustRun(s.A, "vm", "create", u.guest, "--memory", "32M", "--disk", "format=raw,path="+u.path, "--protection", "restart")
			defer u.remove()
			u.mustRun(s.A, "migrate", u.guest)
			u.must(lab.Eventually(s.t.Context(), defaultTimeout, func() error { return hasSynced(s.t.Context(), s.B, u.guest, 1) }))
			path := u.show(s.B).Disks[0].Path
			s.must(cmp.Or(os.WriteFile(path+".old", make([]byte, 1<<19), 0o600), os.Rename(path+".old", path)))
			u.mustRun(s.B, "vm", "start", u.guest)
			return s.eventually(30*time.Second, func() string {
				image, _ := os.ReadFile(u.path)
				if out, _ := s.vmctl(s.B, "vm", "show", u.guest); !strings.Contains(out, "--export") || !bytes.Equal(image, dataOf("own")) {
					return "the resync is not refused: " + out
				}
				return ""
			})
		}},
		{name: "an edit follows a migration", reproduce: func(s *site) string {
			u := create(s, "moved", "raw")
			u.mustRun(s.A, "migrate", u.guest)
			s.must(os.WriteFile(u.show(s.B).Disks[1].Path, dataOf("edit"), 0))
			return u.expectOverwritten(s.A, dataOf(u.guest))
		}},
		{name: "an older and smaller image returns", reproduce: func(s *site) string {
			u := create(s, "older", "raw")
			s.must(cmp.Or(os.WriteFile(u.path+".old", dataOf("old")[:1<<19], 0o600), os.Rename(u.path+".old", u.path)))
			return u.expectOverwritten(s.B, dataOf(u.guest))
		}},
		{name: "only the mode changes", reproduce: func(s *site) string {
			u := create(s, "touched", "raw")
			s.must(os.Chmod(u.path, 0o640))
			if awaitResyncs(u, 2); len(u.show(s.B).Kept) > 0 {
				return "an equal replica is retained"
			}
			return ""
		}},
		{name: "both hosts lose power during the resync", reproduce: func(s *site) string {
			u := create(s, "cut", "raw", "--resync-rate", "1M")
			s.must(cmp.Or(os.WriteFile(u.show(s.A).Disks[0].Path, bytes.Repeat(dataOf("boot"), 8), 0), os.WriteFile(u.path, dataOf("edit"), 0)))
			u.await(func() string {
				if kept := u.show(s.B).Kept; len(kept) == 0 {
					return "the resync has not begun"
				}
				return ""
			})
			s.reboot(s.B, func() { s.reboot(s.A, func() {}) })
			awaitResyncs(u, 2)
			return u.expectOverwritten(s.B, dataOf(u.guest))
		}},
	})
}
