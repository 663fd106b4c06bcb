//go:build long

package e2e

import (
	"encoding/json"
	"errors"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/snapshot"
	"vmctl/vm/disk"
)

// TestRestoreWithDifferentNICs checks that a restored guest has exactly the taps of the snapshot's
// NICs. The second restore removes a NIC, which only --force brings back.
func TestRestoreWithDifferentNICs(t *testing.T) {
	b := newTestbed(t, "--protection", "none")
	one, atOne := b.takeSnapshot(b.A, "one")
	b.cli(b.A, "vm nic add "+lab.GuestName+" bridge=br0")
	b.waitForSteps(10)
	two, atTwo := b.takeSnapshot(b.A, "two")
	for _, step := range []struct {
		to    api.Snapshot
		at    uint64
		flags []string
		taps  int
	}{
		{two, atTwo, []string{"--discard-current"}, 2},
		{one, atOne, []string{"--discard-current"}, 1},
		{two, atTwo, []string{"--discard-current", "--force"}, 2},
	} {
		b.restoreAndCheck(b.A, step.to, step.at, step.flags...)
		taps, err := b.A.TapDevices(t.Context())
		if b.must(err); len(taps) != step.taps {
			t.Errorf("with snapshot %s the taps are %q", step.to.Name, taps)
		}
	}
}

// TestSnapshotsOfPausedAndStopped takes snapshots of a paused and of a stopped guest, and a
// disk-only snapshot of a running one. Restores and clones must reproduce the captured state.
func TestSnapshotsOfPausedAndStopped(t *testing.T) {
	b := newTestbed(t, "--protection", "none", "--disk", "16M,format=qcow2")
	_, err := b.A.RunVmctl(t.Context(), "vm", "pause", lab.GuestName)
	b.must(err)
	paused, at := b.takeSnapshot(b.A, "paused")
	if paused.State != "paused" || !paused.Memory {
		t.Errorf("the snapshot of a paused guest is %+v", paused)
	}
	_, err = b.A.RunVmctl(t.Context(), "vm", "unpause", lab.GuestName)
	b.must(err)
	b.waitForSteps(20)
	disks, _ := b.takeSnapshot(b.A, "disks", "--no-memory", "--expire", "1d")
	if disks.Memory || disks.Expires == nil {
		t.Errorf("without memory: %+v", disks)
	}
	b.recorder.ExpectSnapshotRestore()
	_, err = b.A.RunVmctl(t.Context(), "snapshot", "restore", lab.GuestName, "paused", "--discard-current")
	b.must(err)
	v, err := b.A.WaitForGuestState(t.Context(), 10*time.Second, lab.GuestInState("paused"))
	b.must(err)
	t.Logf("state after the restore: %s", v.State)
	began := time.Now()
	_, err = b.A.RunVmctl(t.Context(), "vm", "unpause", lab.GuestName)
	b.must(err)
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, began, 10*time.Second)
	b.must(err)
	if runPeriod.FirstStep < at || runPeriod.FirstStep > at+5 || runPeriod.BootID != b.initial.Token {
		t.Errorf("the guest resumed with %+v, the snapshot has counter %d", runPeriod, at)
	}

	_, err = b.A.RunVmctl(t.Context(), "vm", "kill", lab.GuestName)
	b.must(err)
	off, _ := b.takeSnapshot(b.A, "off")
	if off.State != "stopped" || off.Memory || off.PauseMS != 0 {
		t.Errorf("the snapshot of a stopped guest is %+v", off)
	}
	_, err = b.A.RunVmctl(t.Context(), "snapshot", "restore", lab.GuestName, "disks", "--discard-current")
	b.must(err)
	v, err = b.A.GetTestGuest(t.Context())
	b.must(err)
	found, err := b.A.VerifyStoppedGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the stopped guest's disks after the restore: %s", found)
	if v.State != "stopped" {
		t.Errorf("the guest was stopped and is now %s", v.State)
	}
	_, err = b.A.RunVmctl(t.Context(), "snapshot", "rm", lab.GuestName, "disks")
	b.must(err)
	b.takeSnapshot(b.A, "brief", "--expire", "1s")
	b.waitForSnapshots(b.A, map[string]string{"paused": "a", "off": "a"})
	out, err := b.A.RunVmctl(t.Context(), "snapshot", "verify", lab.GuestName)
	b.must(err)
	if !strings.Contains(out, "paused: intact") || !strings.Contains(out, "off: intact") || strings.Contains(out, "disks") {
		t.Errorf("verified: %s", out)
	}
	_, err = b.A.RunVmctl(t.Context(), "snapshot", "clone", lab.GuestName, "off", "twin")
	b.must(err)
	twin, err := b.A.API().VM(t.Context(), "twin")
	b.must(err)
	hardware, err := json.Marshal(twin.Spec)
	b.must(err)
	if twin.UUID == b.vm.UUID || strings.Contains(string(hardware), macOf(b.vm)) || twin.State != "stopped" {
		t.Errorf("the clone is %+v", twin)
	}
	found, err = b.A.VerifyStoppedGuestDisks(t.Context(), twin.UUID)
	b.must(err)
	t.Logf("the clone's disks: %s", found)
	_, err = b.A.RunVmctl(t.Context(), "vm", "rm", lab.GuestName)
	b.must(err)
	began = time.Now()
	_, err = b.A.RunVmctl(t.Context(), "vm", "start", "twin")
	b.must(err)
	_, err = b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, began, 30*time.Second)
	b.must(err)
	out, err = b.A.RunVmctl(t.Context(), "snapshot", "ls")
	b.must(err)
	if !strings.Contains(out, "paused") {
		t.Errorf("a removed guest's snapshots: %s", out)
	}
}

// TestSnapshotOfProtected checks that a guest stays protected during a snapshot, and that its
// replica follows a restore, so that a failover resumes the restored state. The snapshots must have
// been replicated to the peer and be restorable there.
func TestSnapshotOfProtected(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	b.webhook.Reset()
	first, at := b.takeSnapshot(b.A, "first")
	b.waitForSteps(20)
	notifications := strings.Join(b.webhook.Notifications(), " ")
	if strings.Contains(notifications, "replication-lost") || strings.Contains(notifications, "unprotected") {
		t.Errorf("the guest was not continuously protected: %s", notifications)
	}
	_, err := b.A.RunVmctl(t.Context(), "vm", "disk", "resize", lab.GuestName, "disk0", "+16M") // so that the restore brings back a smaller disk
	b.must(err)
	b.verifyReplica(b.A)
	work := b.restoreAndCheck(b.A, first, at)
	now, _, _ := b.recorder.LastGuestStatus()
	b.lastSynced, err = b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)
	b.waitForSnapshots(b.A, map[string]string{"first": "a b", work.Kept: "a b"})
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	runPeriod := b.expectResumed(b.B, cut)
	if runPeriod.FirstStep < now.Counter {
		t.Errorf("after the failover the guest resumed at %d, it was at %d before", runPeriod.FirstStep, now.Counter)
	}
	b.waitForSnapshots(b.B, map[string]string{"first": "b", work.Kept: "b"})
	b.restoreAndCheck(b.B, first, at, "--discard-current")
	_, err = b.B.RunVmctl(t.Context(), "snapshot", "rm", lab.GuestName, work.Kept)
	b.must(err)
	b.must(b.A.PowerOn(t.Context()))
	b.waitForSnapshots(b.B, map[string]string{"first": "b a"})
}

// waitForSnapshots waits until the guest has exactly the snapshots in want, which maps each name to
// the nodes that store the snapshot.
func (b *testbed) waitForSnapshots(asked *lab.Host, want map[string]string) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error {
		list, err := asked.API().Snapshots(b.t.Context(), lab.GuestName)
		if err != nil {
			return err
		}
		got := map[string]string{}
		for _, s := range list {
			got[s.Name] = strings.Join(s.Nodes, " ")
		}
		if !maps.Equal(got, want) {
			return api.Errorf(api.Failed, "the snapshots are on %v, not %v", got, want)
		}
		return nil
	}))
}

// TestQuiesced checks that a quiesced snapshot has clean file systems. The guest's file systems
// must never stay frozen (fsfreeze), even if vmctl's agent dies during the snapshot or the snapshot
// is restored.
func TestQuiesced(t *testing.T) {
	b := newTestbed(t, "--protection", "none", "--append", lab.GuestKernelCmdline()+" guest.agent=1", "--initrd", files.GuestAgentInitrd)
	_, err := b.A.WaitForGuestState(t.Context(), 20*time.Second, guestAgentResponds)
	b.must(err)
	crashed, _ := b.takeSnapshot(b.A, "crashed", "--quiesce=false")
	quiet, at := b.takeSnapshot(b.A, "quiet")
	if !quiet.Quiesced || crashed.Quiesced {
		t.Errorf("%+v, %+v", quiet, crashed)
	}
	for _, c := range []struct {
		name  string
		dirty bool
	}{{"crashed", true}, {"quiet", false}} {
		_, err = b.A.RunVmctl(t.Context(), "snapshot", "clone", lab.GuestName, c.name, c.name)
		b.must(err)
		twin, err := b.A.API().VM(t.Context(), c.name)
		b.must(err)
		out, err := exec.CommandContext(t.Context(), "dumpe2fs", "-h", twin.Disks[0].Path).CombinedOutput()
		b.must(err)
		if dirty := strings.Contains(string(out), "needs_recovery"); dirty != c.dirty {
			t.Errorf("%s: the file system needs journal recovery: %v", c.name, dirty)
		}
	}
	b.waitForSteps(10)
	b.restoreAndCheck(b.A, quiet, at, "--discard-current")
	b.waitForSteps(10)
	for _, after := range []time.Duration{100 * time.Millisecond, 300 * time.Millisecond, 500 * time.Millisecond, 700 * time.Millisecond} {
		result := make(chan error, 1)
		go func() {
			_, err := b.A.RunVmctl(t.Context(), "snapshot", "create", lab.GuestName, "--quiesce")
			result <- err
		}()
		time.Sleep(after)
		b.must(b.A.KillAgent())
		b.must(b.A.StartAgent(t.Context()))
		t.Logf("killed after %v: %v", after, <-result)
		b.waitForSteps(10)
	}
	b.waitForGuestEvent(b.A, "guest-thawed")
}

// macOf returns the MAC address of a guest's first NIC.
func macOf(v api.VM) string {
	spec, _ := v.Spec.(map[string]any)
	nics, _ := spec["nics"].([]any)
	if len(nics) == 0 {
		return "none"
	}
	return nics[0].(map[string]any)["mac"].(string)
}

// TestRestoreInterrupted cuts the power or kills the agent during restores. The guest must have
// either its previous state or the snapshot's, with consistent disks, and no extra files may
// remain.
func TestRestoreInterrupted(t *testing.T) {
	b := newTestbed(t, "--protection", "none")
	first, _ := b.takeSnapshot(b.A, "first")
	for n, after := range []time.Duration{
		200 * time.Millisecond, 400 * time.Millisecond, 600 * time.Millisecond,
		800 * time.Millisecond, 1200 * time.Millisecond, 1500 * time.Millisecond,
	} {
		b.recorder.ExpectSnapshotRestore()
		result := make(chan error, 1)
		go func() {
			_, err := b.A.RunVmctl(t.Context(), "snapshot", "restore", lab.GuestName, first.Name, "--discard-current")
			result <- err
		}()
		time.Sleep(after)
		if n%2 == 1 {
			b.must(b.A.KillAgent())
			b.must(b.A.StartAgent(t.Context()))
		} else {
			b.must(b.A.PowerCut(t.Context()))
			b.must(b.A.PowerOn(t.Context()))
		}
		err := <-result
		status, checkErr := b.WaitForGuestResponse(t.Context(), time.Minute)
		b.must(checkErr)
		found, checkErr := b.A.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
		b.must(checkErr)
		t.Logf("cut after %v: the command returned %v; the guest is at boot %d, counter %d; %s", after, err, status.Boots, status.Counter, found)
		if status.Broken {
			t.Errorf("the guest is corrupt: %s", status.Reason)
		}
	}
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if paths := b.diskFiles(b.A); len(paths) != 1 {
			return api.Errorf(api.Failed, "the guest has one disk, and there are %v", paths)
		}
		return nil
	}))
}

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
