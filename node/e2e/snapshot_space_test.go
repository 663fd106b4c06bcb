//go:build long

package e2e

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/snapshot"
	"vmctl/vm/disk"
)

// TestSnapshotsLeaveSpaceForGuests takes snapshots until they are refused for lack of space. An
// alarm must be raised first, and the guest, whose disks share the file system, must never run out
// of space.
func TestSnapshotsLeaveSpaceForGuests(t *testing.T) {
	b := disposableTestbed(t, &labKind{prepare: func(l *lab.Lab) error { return l.A.MountStateTmpfs(256 << 20) }, flags: []string{"--protection", "none"}})
	b.webhook.Reset()
	b.takeSnapshot(b.A)
	available := func() int64 {
		t.Helper()
		free, total, err := disk.FileSystemSpace(b.A.StateDir())
		b.must(err)
		return free - snapshot.ReservedFreeBytes(total)
	}
	// Simulate other files that use most of the space.
	ballast := filepath.Join(b.A.StateDir(), "others")
	file, err := os.Create(ballast)
	b.must(err)
	b.must(errors.Join(unix.Fallocate(int(file.Fd()), 0, 0, available()-(20<<20)), file.Close()))
	warned := false
	for range 40 {
		var out string
		if out, err = b.A.RunVmctl(t.Context(), "snapshot", "create", lab.GuestName); err != nil {
			break
		}
		t.Logf("%d MiB are free: %s", available()>>20, strings.ReplaceAll(out, "\n", "; "))
		if !warned && available() < 12<<20 {
			b.waitForAlarm(b.A, "snapshots-low", true)
			warned = true
		}
	}
	if err == nil || !warned || !strings.Contains(err.Error(), "snapshot rm") {
		t.Errorf("warned: %v; at the end: %v", warned, err)
	}
	b.waitForSteps(20)
	v, err := b.A.WaitForGuestState(t.Context(), 0, func(api.VM) error { return nil })
	b.must(err)
	if notifications := strings.Join(b.webhook.Notifications(), " "); v.State != "running" || strings.Contains(notifications, "disk-error") {
		t.Errorf("the guest is %s, notifications: %s", v.State, notifications)
	}
	b.must(os.Remove(ballast))
	b.waitForAlarm(b.A, "snapshots-low", false)
}
