//go:build long

package e2e

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// trackingTestbed returns a testbed that uses the given dirty-tracking method. Its guest is
// sandboxed and has two vCPUs, a display and huge pages.
func trackingTestbed(t *testing.T, method string) *testbed {
	flags := []string{"--protection", "resume", "--cpus", "2", "--display", "vnc", "--append", lab.GuestKernelCmdline() + " guest.screen=1"}
	return disposableTestbed(t, &labKind{flags: flags, prepare: func(l *lab.Lab) error {
		setting := "dirty-tracking: " + method + "\n"
		return errors.Join(l.A.MountHugePageTmpfs(1<<30), l.B.MountHugePageTmpfs(1<<30), l.A.AppendAgentConfig(setting), l.B.AppendAgentConfig(setting))
	}})
}

func TestBestTracker(t *testing.T)    { testTrackerLifecycle(t, "auto", "uffd") }
func TestSyncTracker(t *testing.T)    { testTrackerLifecycle(t, "uffd-sync", "uffd-sync") }
func TestHashingTracker(t *testing.T) { testTrackerLifecycle(t, "hashing", "hashing") }

// testTrackerLifecycle checks dirty-page tracking after every operation that replaces the guest's
// agent or QEMU.
func testTrackerLifecycle(t *testing.T, setting, method string) {
	b := trackingTestbed(t, setting)
	b.expectTracking(b.A, method)
	b.restartAgent(b.A)
	b.expectTracking(b.A, method)

	// Suspend both agents, so that the lease expires. The guard must freeze the guest even though
	// no agent handles the guest's write-protection faults.
	pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID)
	b.must(errors.Join(b.B.SignalAgent(syscall.SIGSTOP), b.A.SignalAgent(syscall.SIGSTOP)))
	b.must(lab.Eventually(t.Context(), 10*time.Second, func() error {
		if !lab.IsStoppedBySignal(pid) {
			return errors.New("QEMU is not frozen")
		}
		return nil
	}))
	thawed := time.Now()
	b.must(b.A.SignalAgent(syscall.SIGCONT))
	before, _, _ := b.recorder.LastGuestStatus()
	b.waitForProgress(before)
	b.must(b.B.SignalAgent(syscall.SIGCONT))
	_, err := b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(thawed))
	b.must(err)
	b.expectTracking(b.A, method)

	b.takeSnapshot(b.A, "first")
	second, counter := b.takeSnapshot(b.A, "second")
	b.restoreAndCheck(b.A, second, counter)
	b.expectTracking(b.A, method)
	b.cli(b.A, "migrate "+lab.GuestName)
	b.expectTracking(b.B, method)
	b.expectResumed(b.A, b.powerCut(b.B))
	b.must(b.B.PowerOn(t.Context()))
	b.expectTracking(b.A, method)
}

var exactRounds = flag.Int("dirty.rounds", 100, "how many checkpoints TestCheckpointsAreExact compares, for each method")

func TestCheckpointsAreExact(t *testing.T)     { testExactCheckpoints(t, "auto", "resume") }
func TestSyncCheckpointsAreExact(t *testing.T) { testExactCheckpoints(t, "uffd-sync", "resume") }

// With ft, hot pages stay writable, and there is no pre-copy.
func TestFTCheckpointsAreExact(t *testing.T)     { testExactCheckpoints(t, "auto", "ft") }
func TestSyncFTCheckpointsAreExact(t *testing.T) { testExactCheckpoints(t, "uffd-sync", "ft") }

// testExactCheckpoints compares the replica with all of the guest's memory, byte by byte, while the
// guest computes, writes to its disk and screen, and serves requests.
func testExactCheckpoints(t *testing.T, setting, level string) {
	b := trackingTestbed(t, setting)
	b.cli(b.A, "vm set "+lab.GuestName+" --interval 0.1s --protection "+level)
	b.expectTracking(b.A, "uffd")
	image, err := filepath.Glob(filepath.Join(b.B.GuestRAMDir(), b.vm.UUID+"-*.ram"))
	if b.must(err); len(image) != 1 {
		t.Fatalf("the replica's images are %q", image)
	}
	var previousScreen []byte
	unchanged := 0
	for round := range *exactRounds {
		_, err := b.WaitForGuestResponse(t.Context(), 10*time.Second)
		b.must(err)
		b.cli(b.A, "vm pause "+lab.GuestName)
		paused := time.Now().Add(time.Millisecond)
		_, err = b.A.WaitForGuestState(t.Context(), time.Minute, func(v api.VM) error {
			if v.Checkpoint == nil || v.Checkpoint.Time.Before(paused) {
				return errors.New("the paused guest has no checkpoint yet")
			}
			if staged, _ := filepath.Glob(filepath.Join(b.B.GuestRAMDir(), "*.delta")); len(staged) > 0 {
				return errors.New("the peer has not applied the checkpoint yet")
			}
			return nil
		})
		b.must(err)
		primary, err := os.ReadFile(filepath.Join(b.A.GuestRAMDir(), b.vm.UUID+".ram"))
		b.must(err)
		replica, err := os.ReadFile(image[0])
		if b.must(err); !bytes.Equal(primary, replica) {
			t.Fatalf("round %d: the replica's memory differs", round)
		}
		screen := replica[len(replica)-screenSize:]
		if bytes.Equal(screen, previousScreen) {
			unchanged++
		}
		if previousScreen = screen; !b.hasMapping(screen) {
			t.Fatalf("round %d: the replica's screen differs from QEMU's", round)
		}
		b.cli(b.A, "vm unpause "+lab.GuestName)
	}
	if b.expectTracking(b.A, "uffd"); unchanged > *exactRounds*9/10 {
		t.Errorf("the guest did not write to its screen in %d of %d rounds", unchanged, *exactRounds)
	}
}

const screenSize = 16 << 20

// hasMapping reports whether the guest's QEMU has a mapping with exactly this content.
func (b *testbed) hasMapping(content []byte) bool {
	proc := fmt.Sprint("/proc/", b.A.ActiveQEMUPID(b.t.Context(), b.vm.UUID))
	maps, err := os.ReadFile(proc + "/maps")
	b.must(err)
	memory, err := os.Open(proc + "/mem")
	b.must(err)
	defer memory.Close()
	read := make([]byte, len(content))
	for text := range strings.Lines(string(maps)) {
		var from, to int64
		if _, err := fmt.Sscanf(text, "%x-%x rw", &from, &to); err == nil && to-from == int64(len(content)) {
			if _, err := memory.ReadAt(read, from); err == nil && bytes.Equal(read, content) {
				return true
			}
		}
	}
	return false
}

// TestGuestOutrunsLink runs a guest that dirties more memory than the checkpoint's page buffer
// holds, faster than the replication link can carry it. The guest must keep running and getting
// checkpoints, and `vmctl status` must explain why the checkpoints are late.
func TestGuestOutrunsLink(t *testing.T) {
	text := lab.GuestKernelCmdline() + " GOGC=25 guest.memory=96M guest.dirty=24M"
	b := disposableTestbed(t, &labKind{prepare: prepareNothing, flags: []string{"--protection", "resume", "--memory", "256M", "--append", text}})
	b.must(b.A.LimitBandwidth(t.Context(), 60_000_000))
	v, err := b.A.WaitForGuestState(t.Context(), 5*time.Minute, func(v api.VM) error {
		if !strings.Contains(v.Protection.Strain, "the link") {
			return fmt.Errorf("the strain is %q", v.Protection.Strain)
		}
		return nil
	})
	b.must(err)
	t.Log(v.Protection.Strain)
	before, _, _ := b.recorder.LastGuestStatus()
	b.waitForProgress(before)
	if output, _ := b.A.RunVmctl(t.Context(), "status"); !strings.Contains(output, "the link") {
		t.Errorf("status does not name the link:\n%s", output)
	}
	// The checkpoint in progress may have started before the link was throttled.
	for range 2 {
		v, err = b.A.WaitForGuestState(t.Context(), 5*time.Minute, lab.ReplicaSyncedSince(time.Now()))
		b.must(err)
		t.Logf("paused for %v ms; %s", v.Checkpoint.PauseMS, v.Protection.Strain)
	}
	b.must(b.A.RemoveBandwidthLimit(t.Context()))
	b.expectTracking(b.A, "uffd")
	b.expectResumed(b.B, b.powerCut(b.A))
}

// TestMissedPage writes directly to the guest's RAM file, which bypasses dirty-page tracking. The
// agent must raise an alarm, and must find changed pages by hashing until the guest migrates.
func TestMissedPage(t *testing.T) {
	b := trackingTestbed(t, "auto")
	b.expectTracking(b.A, "uffd")
	ram, err := os.OpenFile(filepath.Join(b.A.GuestRAMDir(), b.vm.UUID+".ram"), os.O_WRONLY, 0)
	b.must(err)
	_, err = ram.WriteAt([]byte("unseen"), 0xa8000) // the VGA window hides this RAM from the guest
	b.must(errors.Join(err, ram.Close()))
	b.waitForAlarm(b.A, "dirty-tracking-failed", true)
	b.expectTracking(b.A, "hashing")
	b.restartAgent(b.A)
	b.expectTracking(b.A, "hashing")
	if output := b.cli(b.A, "vm show "+lab.GuestName); !strings.Contains(output, "had missed") {
		t.Errorf("vm show does not explain why all memory is hashed:\n%s", output)
	}
	b.cli(b.A, "migrate "+lab.GuestName)
	b.waitForAlarm(b.A, "dirty-tracking-failed", false)
	b.expectTracking(b.B, "uffd")
}
