//go:build long

package faults

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestStoppedGuestsSurviveTheirHost changes stopped guests in several ways, and then uses them on the other host.
func TestStoppedGuestsSurviveTheirHost(t *testing.T) {
	content := func(mark string) string { return strings.Repeat(mark+"\x00", 1<<19) }
	// expectOnB checks that a command works on host b, and that a guest's first disk then has the given content there.
	expectOnB := func(guest, mark string, args ...string) func(*site) string {
		return func(s *site) string {
			if out, code := s.vmctl(s.B, args...); code != 0 {
				return out
			}
			image, err := os.ReadFile(userDisk{site: s, guest: guest}.show(s.B).Disks[0].Path)
			if s.must(err); !bytes.HasPrefix(image, []byte(content(mark))) {
				return fmt.Sprintf("the disk of %s begins with %q, want %q", guest, image[:1], mark)
			}
			return ""
		}
	}
	runFaults(t, func(s *site) {
		s.must(s.FormCluster(s.t.Context()))
		u := userDisk{site: s}
		edit := func(guest, mark string) {
			file, err := os.OpenFile(userDisk{site: s, guest: guest}.show(s.A).Disks[0].Path, os.O_WRONLY, 0)
			s.must(err)
			defer file.Close()
			_, err = file.WriteString(content(mark))
			s.must(err)
		}
		syncs := func(guest string, want int) {
			s.must(lab.Eventually(s.t.Context(), defaultTimeout, func() error { return hasSynced(s.t.Context(), s.A, guest, want) }))
		}
		disk := "format=raw,image=" + s.writeFile("first.raw", content("1"))
		for _, guest := range []string{"base", "edited", "restored", "missing", "exported", "moved", "saved", "changed", "removed"} {
			u.mustRun(s.A, "vm", "create", guest, "--memory", "32M", "--protection", "restart", "--disk", disk)
		}
		u.mustRun(s.A, "vm", "create", "late", "--memory", "32M", "--protection", "none", "--disk", disk)
		s.startSmallGuest(s.A, "killed", "--protection", "resume", "--disk", disk)
		s.awaitProtected(s.A, "killed")
		u.mustRun(s.A, "vm", "kill", "killed")
		u.mustRun(s.A, "vm", "set", "base", "--template")
		u.mustRun(s.A, "vm", "set", "late", "--protection", "resume")
		u.mustRun(s.A, "snapshot", "create", "restored", "first")
		for _, guest := range []string{"base", "edited", "restored", "missing", "late", "exported", "moved", "saved", "changed", "removed"} {
			syncs(guest, 1)
		}
		s.must(os.Remove(userDisk{site: s, guest: "missing"}.show(s.A).Disks[0].Path))
		edit("edited", "2")
		edit("restored", "3")
		syncs("edited", 2)
		syncs("restored", 2)
		u.mustRun(s.A, "snapshot", "restore", "restored", "first")
		u.mustRun(s.A, "vm", "disk", "add", "late", disk)
		syncs("restored", 3)
		s.must(s.A.PowerCut(s.t.Context()))
		s.must(lab.Eventually(s.t.Context(), defaultTimeout, func() error {
			if _, err := s.B.API().Snapshots(s.t.Context(), "base"); err == nil || !strings.Contains(err.Error(), "belongs to node") {
				return fmt.Errorf("b has not noticed the power cut: %v", err)
			}
			return nil
		}))
	}, []fault{
		{"a template is cloned", expectOnB("copy", "1", "vm", "clone", "base", "copy")},
		{"a killed guest starts", expectOnB("killed", "1", "vm", "start", "killed")},
		{"an edit is kept", expectOnB("edited", "2", "vm", "start", "edited")},
		{"a restore is kept", expectOnB("restored", "1", "vm", "start", "restored")},
		{"a guest that was protected later starts", expectOnB("late", "1", "vm", "start", "late")},
		{"a missing image spares the replica", expectOnB("missing", "1", "vm", "start", "missing")},
		{"a guest is exported", func(s *site) string {
			return expectOnB("exported", "1", "export", "exported", filepath.Join(s.dir, "exported.vmctl"))(s)
		}},
		{"a command that only reads names the way", func(s *site) string {
			if out, _ := s.vmctl(s.B, "migrate", "moved", "--dry-run"); !strings.Contains(out, "`vmctl migrate moved`") {
				return out
			}
			return ""
		}},
		{"a guest is migrated", expectOnB("moved", "1", "migrate", "moved")},
		{"a snapshot is taken", expectOnB("saved", "1", "snapshot", "create", "saved", "first")},
		{"a guest is changed", expectOnB("changed", "1", "vm", "set", "changed", "--memory", "64M")},
		{"a guest is removed", func(s *site) string {
			if out, code := s.vmctl(s.B, "vm", "rm", "removed", "--force"); code != 0 {
				return out
			}
			return ""
		}},
	})
}

// hasSynced fails until a host has completed a guest's replica a number of times.
func hasSynced(ctx context.Context, h *lab.Host, guest string, want int) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	out, err := h.RunVmctl(ctx, "events", "--vm", guest)
	if got := strings.Count(out, "replica-synced"); err == nil && got < want {
		return fmt.Errorf("the replica of %s was completed %d times, want %d", guest, got, want)
	}
	return err
}
