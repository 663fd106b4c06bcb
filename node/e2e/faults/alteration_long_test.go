//go:build long

package faults

import (
	"bytes"
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// expectOverwritten returns a problem unless h has as many overwritten replicas as given, the newest with this content of the disk data.
func (u userDisk) expectOverwritten(h *lab.Host, count int, content []byte) string {
	return u.eventually(20*time.Second, func() string {
		kept, dir := u.show(h).Kept, u.t.TempDir()
		if len(kept) != count || u.lastEvent(h, "replica-overwritten").Message == "" {
			return fmt.Sprintf("the diverged disks are %+v, or no event names them", kept)
		}
		u.vmctl(h, "vm", "diverged", u.guest, "--export", fmt.Sprint(kept[0].Epoch), "--to", dir)
		for _, path := range []string{filepath.Join(dir, fmt.Sprintf("%s-data-epoch-%d.raw", u.guest, kept[0].Epoch)), filepath.Join(kept[0].Path, "data.raw")} {
			if image, _ := os.ReadFile(path); bytes.Equal(image, content) {
				return ""
			}
		}
		return "the previous content is lost"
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
	runFaults(t, currentBinary, formWithLongLeases, []fault{
		{name: "a drive returns wrong data", reproduce: func(s *site) string {
			u := create(s, "rotten", "raw", "--start")
			defer u.remove()
			image, err := os.OpenFile(u.path, os.O_WRONLY, 0)
			s.must(err)
			_, err = image.WriteAt([]byte("rot"), 70000)
			s.must(cmp.Or(err, image.Close()))
			s.vmctl(s.A, "vm", "verify", u.guest)
			return u.expectOverwritten(s.B, 1, dataOf(u.guest))
		}},
		{name: "a qcow2 image loses clusters before a start", reproduce: func(s *site) string {
			u := create(s, "holed", "qcow2")
			defer u.remove()
			u.runTool("qemu-io", "-c", "write -z 0 512k", u.path)
			u.mustRun(s.A, "vm", "start", u.guest)
			return u.expectOverwritten(s.B, 1, dataOf(u.guest))
		}},
		{name: "two edits and a migration follow each other", reproduce: func(s *site) string {
			u := create(s, "twice", "raw")
			s.must(os.WriteFile(u.path, dataOf("first"), 0))
			awaitResyncs(u, 2)
			problem := u.expectOverwritten(s.B, 1, dataOf(u.guest))
			s.must(os.WriteFile(u.path, dataOf("second"), 0))
			u.mustRun(s.A, "migrate", u.guest)
			return cmp.Or(problem, u.expectOverwritten(s.B, 2, dataOf("first")))
		}},
		{name: "an edit follows a migration", reproduce: func(s *site) string {
			u := create(s, "moved", "raw")
			u.mustRun(s.A, "migrate", u.guest)
			s.must(os.WriteFile(u.show(s.B).Disks[1].Path, dataOf("edit"), 0))
			return u.expectOverwritten(s.A, 1, dataOf(u.guest))
		}},
		{name: "an older and smaller image returns", reproduce: func(s *site) string {
			u := create(s, "older", "raw")
			s.must(cmp.Or(os.WriteFile(u.path+".old", dataOf("old")[:1<<19], 0o600), os.Rename(u.path+".old", u.path)))
			return u.expectOverwritten(s.B, 1, dataOf(u.guest))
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
			return u.expectOverwritten(s.B, 1, dataOf(u.guest))
		}},
	})
}
