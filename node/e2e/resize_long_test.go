//go:build long

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

// TestDisksGrow grows a raw and a qcow2 disk of a running, protected guest. The guest must see the
// new sizes, keep writing and be able to grow its file system. The replica must be outdated until
// it has been resized and resynced. The guest must then fail over with the larger disks.
func TestDisksGrow(t *testing.T) {
	b := newTestbed(t, "--protection", "resume", "--disk", "32M,format=qcow2")
	pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID)
	before, _, _ := b.recorder.LastGuestStatus()
	rate := func(bytes string) {
		_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--resync-rate", bytes)
		b.must(err)
	}
	rate("4M") // too slow for anything but holes
	began := time.Now()
	_, err := b.A.RunVmctl(t.Context(), "vm", "disk", "resize", lab.GuestName, "disk0", "96M")
	b.must(err)
	t.Logf("resized within %v", time.Since(began).Round(time.Millisecond))
	v, err := b.A.GetTestGuest(t.Context())
	b.must(err)
	if v.Replica == nil || v.Replica.State == "outdated" || v.State != "running" {
		t.Errorf("the replica right after the resize: %+v", v.Replica)
	}
	// The peer forwards the request, even during the resync.
	_, err = b.B.RunVmctl(t.Context(), "vm", "disk", "resize", lab.GuestName, "disk1", "+16M")
	b.must(err)
	rate("1G")
	b.waitForDiskSizes(96<<20, 48<<20)
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() error {
		if now, _, _ := b.recorder.LastGuestStatus(); now.Counter < before.Counter+2*lab.WorkloadStepsPerSecond {
			return fmt.Errorf("the guest stands still: counter %d, then %d", before.Counter, now.Counter)
		}
		return nil
	}))
	var data int64
	b.must(lab.Eventually(t.Context(), 20*time.Second, func() (err error) {
		data, err = b.GrowGuestFilesystem(t.Context())
		return err
	}))
	if data < 80<<20 {
		t.Errorf("the guest's file system has %d bytes", data)
	}
	b.expectResizeRefused("a smaller disk", "a disk only grows", "disk0", "64M")
	b.expectResizeRefused("no such disk", "has no disk", "disk7", "1G")
	b.expectResizeRefused("no room", "free", "disk0", "900T")
	b.lastSynced, err = b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)
	out, err := b.A.RunVmctl(t.Context(), "vm", "verify", lab.GuestName)
	b.must(err)
	if !strings.Contains(out, "equal") || b.A.ActiveQEMUPID(t.Context(), b.vm.UUID) != pid {
		t.Errorf("verified: %s; QEMU's PID is %d, was %d", out, b.A.ActiveQEMUPID(t.Context(), b.vm.UUID), pid)
	}
	b.lastSynced, err = b.A.WaitForGuestState(t.Context(), time.Minute, lab.ReplicaSyncedSince(time.Now()))
	b.must(err)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.expectResumed(b.B, cut)
	b.waitForDiskSizes(96<<20, 48<<20)
}

// TestOwnerDiesWhileDisksGrow cuts the owner's power right after a resize. The guest must boot on its partner with
// the larger disk, and become protected again when power returns.
func TestOwnerDiesWhileDisksGrow(t *testing.T) {
	b := disposableTestbed(t, restartLab)
	_, err := b.A.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--resync-rate", "1M") // the added range must not be read
	b.must(err)
	_, err = b.A.RunVmctl(t.Context(), "vm", "disk", "resize", lab.GuestName, "disk0", "+32M")
	b.must(err)
	cut := time.Now()
	b.must(b.A.PowerCut(t.Context()))
	b.expectBootedOn(b.B, cut)
	b.must(b.A.PowerOn(t.Context()))
	_, err = b.B.RunVmctl(t.Context(), "vm", "set", lab.GuestName, "--resync-rate", "1G")
	b.must(err)
	_, err = b.WaitForGuestResponse(t.Context(), time.Minute)
	b.must(err)
	b.waitForDiskSizes(96 << 20)
	b.waitSynced(b.B)
	found, err := b.B.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks on b: %s", found)
}

// waitForDiskSizes waits until the guest's kernel sees disks of these sizes.
func (b *testbed) waitForDiskSizes(sizes ...int64) {
	b.t.Helper()
	b.must(lab.Eventually(b.t.Context(), time.Minute, func() error { // the guest may be booting
		seen, err := b.GuestDiskSizes(b.t.Context())
		if err != nil {
			return err
		}
		for i, size := range sizes {
			if name := fmt.Sprintf("vd%c", 'a'+i); seen[name] != size {
				return fmt.Errorf("the guest sees %v, %s is to have %d bytes", seen, name, size)
			}
		}
		return nil
	}))
}

// expectResizeRefused checks that a resize fails with the given message.
func (b *testbed) expectResizeRefused(what, message, disk, size string) {
	b.t.Helper()
	_, err := b.A.RunVmctl(b.t.Context(), "vm", "disk", "resize", lab.GuestName, disk, size)
	if err == nil || !strings.Contains(err.Error(), message) {
		b.t.Errorf("%s: %v", what, err)
	}
}

// TestDisksGrowAmidFaults grows a disk during a partition, and kills the agent during further
// resizes. The guest must keep running. In the end guest, spec and replica must agree on the size,
// and the replica must be equal.
func TestDisksGrowAmidFaults(t *testing.T) {
	b := sharedTestbed(t, resumeLab)
	pid := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID)
	b.must(b.Partition(t.Context(), b.A, b.B))
	b.waitForUnreplicatedWrites(0)
	_, err := b.A.RunVmctl(t.Context(), "vm", "disk", "resize", lab.GuestName, "disk0", "+16M")
	b.must(err)
	b.waitForDiskSizes(80 << 20)
	b.must(b.HealFaults(t.Context()))
	b.expectConsistentSize("without the peer", 80<<20)
	image := filepath.Join(b.A.StateDir(), "guests", b.vm.UUID, "disks", "disk0.raw")
	size := int64(80 << 20)
	for what, shouldKill := range map[string]func() bool{
		"at once": func() bool { return true },
		// Kill the agent after the image has grown, but before the spec is updated and the guest is
		// protected again.
		"when it has grown": func() bool {
			info, err := os.Stat(image)
			return err == nil && info.Size() > size
		},
	} {
		b.flushNotifications(b.A)
		result := make(chan error, 1)
		go func() {
			_, err := b.A.RunVmctl(t.Context(), "vm", "disk", "resize", lab.GuestName, "disk0", "+4M")
			result <- err
		}()
		for deadline := time.Now().Add(20 * time.Second); !shouldKill() && time.Now().Before(deadline); {
			time.Sleep(100 * time.Microsecond)
		}
		b.must(b.A.KillAgent())
		err := <-result
		b.must(b.A.StartAgent(t.Context()))
		grown := b.expectConsistentSize("killed "+what, 0)
		t.Logf("killed %s: %d MiB, the command returned %v", what, grown>>20, err)
		if what != "at once" && grown != size+4<<20 {
			t.Errorf("killed %s: the disk has %d bytes", what, grown)
		}
		size = grown
	}
	if now := b.A.ActiveQEMUPID(t.Context(), b.vm.UUID); now != pid {
		t.Errorf("QEMU's PID is %d, was %d", now, pid)
	}
}

// expectConsistentSize waits for the replica to be in sync, and checks that guest, spec and both
// hosts agree on the disk's size. A size of 0 accepts the size that the guest sees. It returns the
// size.
func (b *testbed) expectConsistentSize(what string, size int64) int64 {
	b.t.Helper()
	v := b.waitSynced(b.A)
	if size == 0 {
		seen, err := b.GuestDiskSizes(b.t.Context())
		b.must(err)
		size = seen["vda"]
	}
	b.waitForDiskSizes(size)
	for _, h := range []*lab.Host{b.A, b.B} {
		info, err := os.Stat(filepath.Join(h.StateDir(), "guests", b.vm.UUID, "disks", "disk0.raw"))
		b.must(err)
		if info.Size() != size {
			b.t.Errorf("%s: on %s the disk has %d bytes, not %d", what, h.Name, info.Size(), size)
		}
	}
	// The spec omits the initial size, which comes from the image.
	if sizeText := fmt.Sprintf("%dMiB", size>>20); size != 64<<20 && !strings.Contains(fmt.Sprint(v.Spec), sizeText) {
		b.t.Errorf("%s: the guest sees %d bytes, the spec is %v", what, size, v.Spec)
	}
	out, err := b.A.RunVmctl(b.t.Context(), "vm", "verify", lab.GuestName)
	b.must(err)
	if !strings.Contains(out, "equal") {
		b.t.Errorf("%s: %s", what, out)
	}
	return size
}
