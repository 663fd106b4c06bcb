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
