//go:build long

package e2e

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// screen captures the guest's screen on a host over VNC.
func (b *testbed) screen(on *lab.Host) lab.Screenshot {
	b.t.Helper()
	v, err := on.GetTestGuest(b.t.Context())
	b.must(err)
	s, err := lab.CaptureScreen(b.t.Context(), v.VNCSocket)
	b.must(err)
	return s
}

// pauseAndCapture pauses the guest, waits until its last two checkpoints are of the paused state,
// and returns its screen, which must not be blank.
func (b *testbed) pauseAndCapture(on *lab.Host) lab.Screenshot {
	b.t.Helper()
	_, err := on.RunVmctl(b.t.Context(), "vm", "pause", lab.GuestName)
	b.must(err)
	b.waitForPausedCheckpoint(on, time.Now().Add(2*time.Second))
	s := b.screen(on)
	if s.ColourCount() < 2 {
		b.t.Error("the screen is empty")
	}
	return s
}

// expectPausedAndUnpause checks that the guest is paused on a host, that its guest-resumed event
// contains the text in how, and that its screen equals the screenshot in before. It then unpauses
// the guest.
func (b *testbed) expectPausedAndUnpause(on *lab.Host, how string, before lab.Screenshot) {
	b.t.Helper()
	_, err := on.WaitForGuestState(b.t.Context(), 30*time.Second, func(v api.VM) error {
		if v.Owner != on.Name || v.State != "paused" {
			return fmt.Errorf("on %s it is %s", v.Owner, v.State)
		}
		return nil
	})
	b.must(err)
	if text := b.lastEventMessage(on, "guest-resumed"); !strings.Contains(text, how) {
		b.t.Errorf("%s says: %s", on.Name, text)
	}
	b.expectSameScreen(on, before)
	unpaused := time.Now()
	_, err = on.RunVmctl(b.t.Context(), "vm", "unpause", lab.GuestName)
	b.must(err)
	b.expectResumed(on, unpaused)
}

// expectSameScreen compares the screen, freshly rendered for a new viewer, with an earlier one.
func (b *testbed) expectSameScreen(on *lab.Host, before lab.Screenshot) {
	b.t.Helper()
	now := b.screen(on)
	if now.Width != before.Width || now.Height != before.Height {
		b.t.Fatalf("on %s the screen is %dx%d, it was %dx%d", on.Name, now.Width, now.Height, before.Width, before.Height)
	}
	// The VGA cursor blinks by the clock of the QEMU that renders it, so one character cell may
	// differ.
	cells := map[[2]int]int{}
	for at := 0; at < len(now.Pixels); at += 4 {
		if !bytes.Equal(now.Pixels[at:at+4], before.Pixels[at:at+4]) {
			pixel := at / 4
			cells[[2]int{pixel % now.Width / 9, pixel / now.Width / 16}]++
		}
	}
	if len(cells) > 1 {
		b.t.Errorf("on %s the screen differs in %d characters", on.Name, len(cells))
	}
	b.t.Logf("the screen on %s: %dx%d, %d colours, the cursor's pixels that differ: %v", on.Name, now.Width, now.Height, now.ColourCount(), cells)
}

// TestScreenSurvives adds memory and a display to a stopped, protected guest, which the replica
// must accept while it stays open. The paused guest then fails over three times with its screen
// unchanged: into its standby, into a newly started QEMU, and from the second-to-last checkpoint.
func TestScreenSurvives(t *testing.T) {
	b := disposableTestbed(t, resumeLab)
	b.restartWithDisplay()
	b.waitForStandby(b.A, b.B)
	before := b.pauseAndCapture(b.A)
	b.must(b.A.PowerCut(t.Context()))
	b.expectPausedAndUnpause(b.B, "by its standby", before)

	b.must(b.A.PowerOn(t.Context()))
	b.waitSynced(b.B)
	_, err := b.B.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--standby=false")
	b.must(err)
	before = b.pauseAndCapture(b.B)
	b.must(b.B.PowerCut(t.Context()))
	b.expectPausedAndUnpause(b.A, "started for it", before)

	b.must(b.B.PowerOn(t.Context()))
	b.waitSynced(b.A)
	before = b.pauseAndCapture(b.A)
	b.must(b.A.PowerCut(t.Context()))
	b.must(b.B.KillAgent())
	_, err = b.B.CorruptCheckpoint(b.vm.UUID)
	b.must(err)
	b.must(b.B.StartAgent(t.Context()))
	b.expectPausedAndUnpause(b.B, "the one before the last", before)
}

// restartWithDisplay restarts the guest with more memory and a display.
func (b *testbed) restartWithDisplay() {
	b.t.Helper()
	ctx := b.t.Context()
	stopped := time.Now()
	cmdline := lab.GuestKernelCmdline() + " console=tty0 console=ttyS0 loglevel=7 vt.global_cursor_default=0"
	for _, args := range [][]string{{"stop", "--timeout", "20s"}, {"set", "--memory", "160M", "--display", "vnc", "--append", cmdline}, {"start"}} {
		_, err := b.A.RunVmctl(ctx, append([]string{"vm", args[0], lab.GuestName}, args[1:]...)...)
		b.must(err)
	}
	_, err := b.recorder.WaitForGuestRunningOn(ctx, b.A.Name, stopped.Add(time.Second), time.Minute)
	b.must(err)
	b.initial, err = b.WaitForGuestResponse(ctx, 10*time.Second)
	b.must(err)
	b.lastSynced, err = b.A.WaitForGuestState(ctx, time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)
}

// waitForPausedCheckpoint waits until the guest is paused and its replica is in sync with a
// checkpoint newer than since.
func (b *testbed) waitForPausedCheckpoint(on *lab.Host, since time.Time) {
	b.t.Helper()
	_, err := on.WaitForGuestState(b.t.Context(), 20*time.Second, func(v api.VM) error {
		if v.State != "paused" || v.Replica == nil || v.Replica.State != "synced" || v.Checkpoint == nil || !v.Checkpoint.Time.After(since) {
			return fmt.Errorf("it is %s, replica %+v, checkpoint %+v", v.State, v.Replica, v.Checkpoint)
		}
		return nil
	})
	b.must(err)
}
