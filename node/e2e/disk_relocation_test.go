package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// externalDir creates a directory on a host outside the agent's state directory.
func (b *testbed) externalDir(h *lab.Host) string {
	b.t.Helper()
	dir := filepath.Join(h.Dir(), "fast")
	b.must(os.MkdirAll(dir, 0o755))
	return dir
}

// relocateDisk relocates one of the guest's disks and returns the result.
func (b *testbed) relocateDisk(on *lab.Host, args ...string) (m api.DiskMove) {
	b.t.Helper()
	out, err := on.RunVmctl(b.t.Context(), append([]string{"--output", "json", "vm", "disk", "move", lab.GuestName}, args...)...)
	b.must(err)
	lines := strings.Split(strings.TrimSpace(out), "\n")
	b.must(json.Unmarshal([]byte(lines[len(lines)-1]), &m))
	if m.State != api.DiskMoved || len(lines) < 2 {
		b.t.Errorf("the relocation printed %s", out)
	}
	return m
}

// diskFiles lists the files in dirs and in the guest's default disk directory on a host. Undo logs
// are not included.
func (b *testbed) diskFiles(h *lab.Host, dirs ...string) (list []string) {
	b.t.Helper()
	for _, dir := range append(dirs, filepath.Join(h.StateDir(), "guests", b.vm.UUID, "disks")) {
		entries, err := os.ReadDir(dir)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			b.t.Fatal(err)
		}
		for _, e := range entries {
			if !e.IsDir() {
				list = append(list, filepath.Join(dir, e.Name()))
			}
		}
	}
	slices.Sort(list)
	return list
}

// waitForDiskFiles waits until the disk files on the owner are exactly those that `vm show` lists,
// and returns the disks.
func (b *testbed) waitForDiskFiles(on *lab.Host, dirs ...string) (disks []api.DiskFile) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 20*time.Second, func() error {
		v, err := on.GetTestGuest(b.t.Context())
		if err != nil {
			return err
		}
		var listed []string
		for _, d := range v.Disks {
			listed = append(listed, d.Path)
		}
		slices.Sort(listed)
		if actual := b.diskFiles(on, dirs...); !slices.Equal(listed, actual) {
			return fmt.Errorf("the disks are said to be in %v, there are %v", listed, actual)
		}
		disks = v.Disks
		return nil
	}))
	return disks
}

// verifyReplica checks that `vm verify` finds the replica equal, and waits for a new checkpoint.
func (b *testbed) verifyReplica(on *lab.Host) {
	b.t.Helper()
	b.waitSynced(on)
	out, err := on.RunVmctl(b.t.Context(), "vm", "verify", lab.GuestName)
	b.must(err)
	if !strings.Contains(out, "equal") {
		b.t.Errorf("verified: %s", out)
	}
	b.lastSynced, err = on.WaitForGuestState(b.t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)
}

// TestDiskRelocation relocates and converts the disks of a running, protected guest, then fails
// over. When the old owner returns, its replica must use the relocated files, and so must the guest
// after it fails back.
func TestDiskRelocation(t *testing.T) {
	b := newTestbed(t, "--protection", "resume", "--disk", "32M,format=qcow2")
	pid, dir := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID), b.externalDir(b.A)
	before, _, _ := b.recorder.LastGuestStatus()
	began := time.Now()
	b.webhook.Reset()
	m := b.relocateDisk(b.A, "disk0", dir)
	t.Logf("relocated in %v: %+v", time.Since(began).Round(time.Millisecond), m)
	b.relocateDisk(b.B, "disk1", dir, "--format", "raw") // the peer forwards the request
	if disks := b.waitForDiskFiles(b.A, dir); filepath.Dir(disks[0].Path) != dir || filepath.Dir(disks[1].Path) != dir || disks[1].Format != "raw" {
		t.Errorf("the disks are %+v", disks)
	}
	b.relocateDisk(b.A, "disk0", "default", "--format", "qcow2")
	b.relocateDisk(b.A, "disk0", dir, "--format", "raw")
	b.waitForDiskFiles(b.A, dir)
	b.waitForProgress(before)
	if notifications := strings.Join(b.webhook.Notifications(), " "); strings.Contains(notifications, "unprotected") {
		t.Errorf("the guest was not continuously protected: %s", notifications)
	}
	b.verifyReplica(b.A)
	b.killAgent(b.A) // the next agent must adopt the QEMU block nodes that the relocation created
	b.must(b.A.StartAgent(t.Context()))
	b.verifyReplica(b.A)
	if now := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); now != pid {
		t.Errorf("QEMU's PID is %d, was %d", now, pid)
	}
	found, err := b.A.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks on a: %s", found)
	b.lastSynced, err = b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)

	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.expectResumed(b.B, cut)
	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
	if paths := b.diskFiles(b.A, dir); len(paths) != 2 || filepath.Dir(paths[0]) != dir || filepath.Dir(paths[1]) != dir {
		t.Errorf("the two relocated disks were not reused in place as the replica: %v", paths)
	}
	b.verifyReplica(b.B)
	cut = time.Now()
	b.must(b.B.PowerCut(t.Context()))
	b.expectResumed(b.A, cut)
	b.must(b.B.PowerOn(t.Context()))
	b.relocateDisk(b.A, "disk0", "default") // this disk was part of a replica before
	b.verifyReplica(b.A)
	_, err = b.A.RunVmctl(t.Context(), "vm", "rm", "--force", lab.GuestName)
	b.must(err)
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if left, err := os.ReadDir(dir); len(left) > 0 || err != nil {
			return fmt.Errorf("the guest is gone, and left %v: %w", left, err)
		}
		return nil
	}))
}
