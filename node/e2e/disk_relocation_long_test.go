//go:build long

package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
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

// TestDiskRelocationFailures refuses, cancels and interrupts disk relocations at various stages.
// The guest must keep running with an intact disk in exactly one location, and no other files may
// remain.
func TestDiskRelocationFailures(t *testing.T) {
	b := disposableTestbed(t, &labKind{prepare: func(l *lab.Lab) error { return lab.MountScratchTmpfs(l.A, 8<<10) }, flags: []string{"--protection", "resume"}})
	pid, dir, small := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID), b.externalDir(b.A), filepath.Join(b.A.Dir(), "small")
	for _, c := range []struct {
		message string
		exit    int
		args    []string
	}{
		{"has no disk", 3, []string{"disk7", dir}},
		{"no such file", 2, []string{"disk0", filepath.Join(dir, "none")}},
		{"not a directory", 2, []string{"disk0", "/etc/passwd"}},
		{"no disk format", 2, []string{"disk0", dir, "--format", "vmdk"}},
		{"is managed by vmctl", 2, []string{"disk0", filepath.Join(b.A.StateDir(), "guests")}},
		{"free", 6, []string{"disk0", small}},
		{"No space", 1, []string{"disk0", small, "--force"}},
	} {
		_, err := b.A.RunVmctl(t.Context(), append([]string{"vm", "disk", "move", lab.GuestName}, c.args...)...)
		var exit *exec.ExitError
		if !errors.As(err, &exit) || exit.ExitCode() != c.exit || !strings.Contains(err.Error(), c.message) {
			t.Errorf("%v: %v; want %q", c.args, err, c.message)
		}
		b.waitForDiskFiles(b.A, dir, small)
	}
	listFiles := func() string { return strings.Join(b.diskFiles(b.A, dir), " ") }
	at := "default"
	for _, stage := range []string{"at once", "the file is there", "it has data", "one is gone", "a moment later"} {
		for _, interrupted := range []string{"user", "agent"} {
			to := map[string]string{"default": dir, dir: "default"}[at]
			before, _, _ := b.recorder.LastGuestStatus()
			filesBefore := listFiles()
			ctx, cancel := context.WithCancel(t.Context())
			done := make(chan error, 1)
			go func() {
				_, err := b.A.RunVmctl(ctx, "vm", "disk", "move", lab.GuestName, "disk0", to)
				done <- err
			}()
			for deadline := time.Now().Add(10 * time.Second); time.Now().Before(deadline) && !relocationReached(stage, filesBefore, listFiles()); {
				time.Sleep(100 * time.Microsecond)
			}
			if interrupted == "agent" {
				b.must(b.A.KillAgent())
				b.must(b.A.StartAgent(t.Context()))
			}
			cancel()
			err := <-done
			disks := b.waitForDiskFiles(b.A, dir)
			if at = "default"; filepath.Dir(disks[0].Path) == dir {
				at = dir
			}
			t.Logf("the %s was killed at stage %q: the disk is in %s, the command returned %v", interrupted, stage, at, err)
			b.waitForProgress(before)
		}
	}
	b.verifyReplica(b.A)
	found, err := b.A.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks: %s", found)
	if now := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); now != pid {
		t.Errorf("QEMU's PID is %d, was %d", now, pid)
	}
	// Cut the power during a relocation, then relocate the disk of a stopped guest.
	_, err = b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--protection", "none")
	b.must(err)
	go func() { _, _ = b.A.RunVmctl(t.Context(), "vm", "disk", "move", lab.GuestName, "disk0", dir) }()
	time.Sleep(100 * time.Millisecond)
	b.must(b.A.PowerCut(t.Context()))
	b.must(b.A.PowerOn(t.Context()))
	_, err = b.WaitForGuestResponse(t.Context(), time.Minute)
	b.must(err)
	b.waitForDiskFiles(b.A, dir)
	_, err = b.A.RunVmctl(t.Context(), "vm", "kill", lab.GuestName)
	b.must(err)
	b.relocateDisk(b.A, "disk0", dir, "--format", "qcow2")
	b.waitForDiskFiles(b.A, dir)
	_, err = b.A.RunVmctl(t.Context(), "vm", "start", lab.GuestName)
	b.must(err)
	_, err = b.WaitForGuestResponse(t.Context(), time.Minute)
	b.must(err)
	found, err = b.A.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks after a power cut and an offline relocation: %s", found)
}

// relocationReached reports whether a relocation has reached a stage, judging by the disk's files
// before and now.
func relocationReached(stage, filesBefore, now string) bool {
	switch stage {
	case "the file is there":
		return now != filesBefore
	case "it has data":
		for _, path := range strings.Fields(now) {
			if out, err := exec.Command("du", "-k", path).Output(); err == nil && !strings.Contains(filesBefore, path) && !strings.HasPrefix(string(out), "0") {
				return true
			}
		}
		return false
	case "one is gone":
		return !strings.Contains(now, filesBefore)
	case "a moment later":
		time.Sleep(150 * time.Millisecond)
	}
	return true
}

// TestRelocatedDiskIsFound checks that a relocated disk is found after QEMU is killed during the
// relocation, by a resize, and by a host that has lost its database.
func TestRelocatedDiskIsFound(t *testing.T) {
	b := newTestbed(t, "--protection", "none")
	dir := b.externalDir(b.A)
	for _, after := range []time.Duration{60 * time.Millisecond, 100 * time.Millisecond} {
		result := make(chan error, 1)
		go func() {
			_, err := b.A.RunVmctl(t.Context(), "vm", "disk", "move", lab.GuestName, "disk0", dir)
			result <- err
		}()
		time.Sleep(after)
		b.must(lab.SignalProcess(b.A.ActiveQEMUPID(t.Context(), b.vm.UUID), syscall.SIGKILL))
		err := <-result
		_, waitErr := b.A.WaitForGuestState(t.Context(), 20*time.Second, lab.GuestInState("running"))
		b.must(waitErr)
		t.Logf("killed after %v: the disk is in %s, the command returned %v", after, b.waitForDiskFiles(b.A, dir)[0].Path, err)
	}
	_, err := b.A.RunVmctl(t.Context(), "vm", "disk", "move", lab.GuestName, "disk0", dir)
	b.must(err)
	_, err = b.A.RunVmctl(t.Context(), "vm", "disk", "resize", lab.GuestName, "disk0", "96M")
	b.must(err)
	b.waitForDiskSizes(96 << 20)
	disk := b.waitForDiskFiles(b.A, dir)[0].Path
	if info, err := os.Stat(disk); err != nil || info.Size() != 96<<20 || filepath.Dir(disk) != dir {
		t.Errorf("the resized disk is %s: %+v, %v", disk, info, err)
	}
	label := filepath.Join(b.A.StateDir(), "guests", b.vm.UUID, "guest.json")
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if result, err := os.ReadFile(label); err != nil || !strings.Contains(string(result), disk) {
			return fmt.Errorf("%s does not say where the disk is: %w", label, err)
		}
		return nil
	}))
	_, err = b.A.RunVmctl(t.Context(), "vm", "kill", lab.GuestName)
	b.must(err)
	b.must(b.A.PowerCut(t.Context()))
	b.must(os.Remove(filepath.Join(b.A.StateDir(), "vmctl.db")))
	b.must(b.A.PowerOn(t.Context()))
	_, err = b.A.RunVmctl(t.Context(), "vm", "register", lab.GuestName, "--confirm-peer-off")
	b.must(err)
	_, err = b.A.RunVmctl(t.Context(), "vm", "start", lab.GuestName, "--force")
	b.must(err)
	if now := b.waitForDiskFiles(b.A, dir)[0].Path; now != disk {
		t.Errorf("the disk is in %s, it was in %s", now, disk)
	}
}

// TestDiskRelocationSkipsHoles moves a 1 TiB sparse disk while the guest writes to it. The move must
// copy only the data, and lose none of the writes.
func TestDiskRelocationSkipsHoles(t *testing.T) {
	b := disposableTestbed(t, &labKind{prepare: func(*lab.Lab) error { return nil }, flags: []string{"--protection", "resume"}})
	_, err := b.A.RunVmctl(t.Context(), "vm", "disk", "resize", lab.GuestName, "disk0", "1T", "--force")
	b.must(err)
	b.waitSynced(b.A)
	dir := b.externalDir(b.A)
	for _, to := range [][]string{{dir}, {"default", "--format", "qcow2"}} {
		before, _, _ := b.recorder.LastGuestStatus()
		if m := b.relocateDisk(b.A, append([]string{"disk0", "--force"}, to...)...); m.TotalBytes == 0 || m.TotalBytes > 1<<30 {
			t.Errorf("the move to %v copied %d bytes", to, m.TotalBytes)
		}
		b.waitForDiskFiles(b.A, dir)
		b.waitForProgress(before)
		b.verifyReplica(b.A)
	}
}
