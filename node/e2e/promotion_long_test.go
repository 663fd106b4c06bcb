//go:build long

package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// forceFullResync gives the stopped guest's image a new ctime, so that the next resync compares all
// data.
func (b *testbed) forceFullResync(h *lab.Host) {
	b.t.Helper()
	b.must(os.Chmod(filepath.Join(h.StateDir(), "guests", b.vm.UUID, "disks", "disk0.raw"), 0o600))
}

// TestPromotedDuringResync cuts the owner's power during a resync. There must be no automatic
// failover, and a manual promotion must use the disks as they were before the resync, not the
// partly synchronized ones.
func TestPromotedDuringResync(t *testing.T) {
	b := sharedTestbed(t, filledDiskLab)
	_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--resync-rate", "1M")
	b.must(err)
	b.onReset("vm", "set", lab.GuestName, "--resync-rate", "1G")
	b.must(b.Partition(t.Context(), b.A, b.B))
	partitioned := time.Now()
	b.waitForUnreplicatedWrites(0)
	_, err = b.A.RunVmctl(t.Context(), "vm", "kill", lab.GuestName)
	b.must(err)
	b.forceFullResync(b.A)
	_, err = b.A.RunVmctl(t.Context(), "vm", "start", lab.GuestName)
	b.must(err)
	b.must(b.HealFaults(t.Context()))
	for _, h := range []*lab.Host{b.A, b.B} {
		v, err := h.WaitForGuestState(t.Context(), 30*time.Second, func(v api.VM) error {
			r := v.Replica
			switch {
			case r == nil || r.Fallback == nil || r.Fallback.To != api.FallbackDisks || r.Fallback.Bytes < 4<<10:
				return fmt.Errorf("the replica is %+v", r)
			case h == b.A && (r.State != "resync" || r.Resync == nil || r.Resync.SentBytes == 0):
				return errors.New("no resync has sent anything")
			}
			return nil
		})
		b.must(err)
		if f := v.Replica.Fallback; f.Time.After(partitioned.Add(5*time.Second)) || *f.AgeSeconds < 0 || *f.AgeSeconds > time.Since(f.Time.Time).Seconds()+1 {
			t.Errorf("%s reports the fallback %+v, but the partition began at %v", h.Name, f, partitioned)
		}
	}
	out, err := b.A.RunVmctl(t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	if !strings.Contains(out, "the guest would start from its disks as they were when they were last complete") {
		t.Errorf("ha why: %s", out)
	}
	b.powerCut(b.A)
	b.expectNoFailover()
	_, err = b.B.RunVmctl(t.Context(), "ha", "promote", lab.GuestName, "--confirm-peer-off")
	b.must(err)
	_, err = b.WaitForGuestResponse(t.Context(), time.Minute)
	b.must(err)
	found, err := b.B.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks on b: %s", found)
	events, err := b.B.RunVmctl(t.Context(), "events")
	b.must(err)
	if !strings.Contains(events, "disks-set-back") {
		t.Errorf("no event reports that the disks were rolled back: %s", events)
	}
}

// TestPromotedAfterSwitchover cuts the new owner's power before its writes since a switchover have
// been replicated back. A manual promotion of the former owner must use the disks as they were at
// the switchover.
func TestPromotedAfterSwitchover(t *testing.T) {
	b := sharedTestbed(t, filledDiskLab)
	b.waitSynced(b.A)
	_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--resync-rate", "1M")
	b.must(err)
	b.onReset("vm", "set", lab.GuestName, "--resync-rate", "1G")
	began := time.Now()
	_, err = b.A.RunVmctl(t.Context(), "vm", "stop", lab.GuestName)
	b.must(err)
	_, err = b.A.RunVmctl(t.Context(), "migrate", lab.GuestName)
	b.must(err)
	switchedOver := time.Now()
	b.forceFullResync(b.B)
	_, err = b.B.RunVmctl(t.Context(), "vm", "start", lab.GuestName)
	b.must(err)
	_, err = b.recorder.WaitForGuestRunningOn(t.Context(), b.B.Name, switchedOver, time.Minute)
	b.must(err)
	v, err := b.B.WaitForGuestState(t.Context(), 30*time.Second, func(v api.VM) error {
		r := v.Replica
		if r == nil || r.State != "resync" || r.Fallback == nil || r.Fallback.To != api.FallbackDisks || r.Fallback.Bytes == 0 {
			return fmt.Errorf("the replica is %+v, %+v", r, r.Fallback)
		}
		return nil
	})
	b.must(err)
	if at := v.Replica.Fallback.Time.Time; at.Before(began) || at.After(switchedOver) {
		t.Errorf("the fallback point is %v, but the switchover lasted from %v to %v", at, began, switchedOver)
	}
	b.powerCut(b.B)
	cut := time.Now()
	b.swap()
	b.expectNoFailover()
	b.swap()
	_, err = b.A.RunVmctl(t.Context(), "ha", "promote", lab.GuestName, "--confirm-peer-off")
	b.must(err)
	_, err = b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, cut, time.Minute)
	b.must(err)
	status, err := b.WaitForGuestResponse(t.Context(), 10*time.Second)
	b.must(err)
	if status.Boots != b.initial.Boots+1 || status.Broken { // the boot on host b never reached these disks
		t.Errorf("first %+v, promoted %+v", b.initial, status)
	}
	found, err := b.A.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks on a: %s", found)
	b.expectEvent(b.A, "disks-set-back")
}

// TestOutageOneByOne cuts the power of witness and owner, and later of the peer. When peer and
// witness return, the guest must fail over automatically although the owner stays down, because the
// replica was in sync and durable.
func TestOutageOneByOne(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	b.must(b.Witness.PowerCut(t.Context()))
	b.must(b.A.PowerCut(t.Context()))
	b.expectNoFailover()
	b.waitForPromoteHint(b.B, "continues as it was at")
	time.Sleep(5 * time.Second) // the peer disconnects from a silent owner within this time
	b.must(b.B.PowerCut(t.Context()))
	b.must(b.B.PowerOn(t.Context()))
	b.expectNoFailover()
	b.waitForPromoteHint(b.B, "and what it wrote after that.")
	back := time.Now()
	b.must(b.Witness.PowerOn(t.Context()))
	b.expectBootedOn(b.B, back)
	b.must(b.B.API().Events(t.Context(), api.EventFilter{}, func(e api.Event) error {
		if e.Kind == "disks-unflushed" || e.Kind == "resume-failed" {
			return fmt.Errorf("%s: %s", e.Kind, e.Message)
		}
		return nil
	}))
}

// TestOutageAtOnce cuts the power of all three hosts at once, and the owner stays down. The peer
// offers a promotion while the witness is away, and takes over by itself when that returns.
func TestOutageAtOnce(t *testing.T) {
	b := newTestbed(t, "--protection", "resume")
	b.must(lab.PowerCutAtOnce(t.Context(), b.A, b.B, b.Witness))
	b.must(b.B.PowerOn(t.Context()))
	b.expectNoFailover()
	b.waitForPromoteHint(b.B, "boots from its disks")
	returned := time.Now()
	b.must(b.Witness.PowerOn(t.Context()))
	b.expectBootedOn(b.B, returned)
}

// expectBootedOn checks that the guest has failed over to a host by booting there, with intact
// disks.
func (b *testbed) expectBootedOn(h *lab.Host, after time.Time) {
	b.t.Helper()
	const bootTimeout = 90 * time.Second // an emulated guest boots slowly on a busy machine
	runPeriod, err := b.recorder.WaitForGuestRunningOn(b.t.Context(), h.Name, after, bootTimeout)
	b.must(err)
	status, err := b.WaitForGuestResponse(b.t.Context(), 10*time.Second)
	b.must(err)
	v, err := h.GetTestGuest(b.t.Context())
	b.must(err)
	if v.Owner != h.Name || v.Epoch != b.vm.Epoch+1 || status.Broken || status.Boots != b.initial.Boots+1 || v.Promote != nil {
		b.t.Errorf("owner %s, epoch %d, pending promotion %+v, guest status %+v; before %+v", v.Owner, v.Epoch, v.Promote, status, b.initial)
	}
	b.t.Logf("the guest was running %v later", runPeriod.FirstSeen.Sub(after).Round(time.Millisecond))
}

// waitForPromoteHint waits until `status` and `ha why` on a host show the command that promotes the
// guest, and contain cost, a text that says what the promotion loses. It checks that the
// not-taken-over alarm names the same command, and returns the command's arguments.
func (b *testbed) waitForPromoteHint(h *lab.Host, cost string) (command []string) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), 10*time.Second, func() error {
		status, err := h.RunVmctl(b.t.Context(), "status")
		b.must(err)
		why, err := h.RunVmctl(b.t.Context(), "ha", "why", lab.GuestName)
		b.must(err)
		for line := range strings.Lines(status) {
			if fields := strings.Fields(line); len(fields) > 0 && fields[0] == "vmctl" {
				command = fields[1:]
			}
		}
		typed := "vmctl " + strings.Join(command, " ") + "\n"
		if len(command) == 0 || !strings.Contains(status, cost) || !strings.Contains(why, typed) || !strings.Contains(why, cost) {
			return fmt.Errorf("no command, or not what it costs (%q):\n%s\n%s", cost, status, why)
		}
		return nil
	}))
	if alarmText := b.lastEventMessage(h, "not-taken-over"); !strings.HasSuffix(alarmText, "vmctl "+strings.Join(command, " ")) {
		b.t.Errorf("the alarm does not name the promote command: %s", alarmText)
	}
	return command
}
