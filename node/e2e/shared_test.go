package e2e

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// sharedTestbed returns a lab of the given kind with a protected guest on host A. The lab may come
// from an earlier test. If this test passes, the lab is reset and passed on, and the reset must
// succeed for the test to pass.
//
// The test may assert only what happened since it began. It must not depend on when the guest was
// last recovered, or on being notified of a non-alarm event that an earlier test also caused. The
// hosts may be swapped: A is whichever host owns the guest.
func sharedTestbed(t *testing.T, k *labKind) *testbed { return acquireTestbed(t, k, false) }

// disposableTestbed returns a lab of the given kind that is destroyed after this test. The lab may
// come from an earlier test.
func disposableTestbed(t *testing.T, k *labKind) *testbed { return acquireTestbed(t, k, true) }

func acquireTestbed(t *testing.T, k *labKind, disposable bool) *testbed {
	t.Helper()
	previous := sharedLabs.acquire(t, k, disposable)
	b := &testbed{t: t, kind: k, disposable: disposable}
	t.Cleanup(b.releaseLab)
	if previous == nil {
		b.create()
	} else {
		b.Lab, b.A, b.B, b.webhook = previous.Lab, previous.A, previous.B, previous.webhook
		b.baselineProcesses, b.recovered = previous.baselineProcesses, previous.recovered
		b.Log = t.Logf
		b.webhook.Reset()
		b.begin()
		var err error
		b.vm, err = b.A.GetTestGuest(t.Context())
		b.must(err)
		b.watch()
	}
	if !disposable {
		t.Cleanup(func() { // runs while the recorder is still active
			if t.Failed() {
				return
			}
			ctx, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), 3*time.Minute)
			defer cancel()
			began := time.Now()
			if err := b.reset(ctx); err != nil {
				t.Errorf("cannot reset the lab after the test: %v", err)
			}
			t.Logf("the test took %v, resetting its lab %v", began.Sub(b.began).Round(time.Second/10), time.Since(began).Round(time.Second/10))
		})
	}
	return b
}

// releaseLab passes the lab to a waiting test or destroys it.
func (b *testbed) releaseLab() {
	if b.Lab != nil && b.t.Failed() {
		b.dumpDiagnostics()
	} else if b.reusable && sharedLabs.handOver(b.kind, b) {
		return
	}
	if err := b.close(); err != nil {
		b.t.Error(err)
	}
	sharedLabs.freeSlot(b.kind)
}

// onReset registers a vmctl command to run on the owner when the lab is reset.
func (b *testbed) onReset(args ...string) { b.undo = append(b.undo, args) }

// swap exchanges the hosts b.A and b.B, so that b.A is the owner again after the guest has moved.
func (b *testbed) swap() { b.A, b.B = b.B, b.A }

// reset repairs all faults and waits until the lab is as new: the same kinds of processes run, the
// guest is protected, no alarm is raised and no diverged disks remain.
func (b *testbed) reset(ctx context.Context) error {
	failed := b.HealFaults(ctx)
	for _, h := range b.Hosts() {
		if h.HasAgentExited() {
			failed = errors.Join(failed, h.PowerOn(ctx))
		}
	}
	if failed != nil {
		return failed
	}
	v, err := b.waitForAgreement(ctx)
	if err != nil {
		return err
	}
	if v.Owner != b.A.Name {
		b.swap()
	}
	if !v.Run {
		b.undo = append(b.undo, []string{"vm", "start", lab.GuestName})
	}
	for _, args := range b.undo {
		if _, err := b.A.RunVmctl(ctx, args...); err != nil {
			return err
		}
	}
	if err := lab.Eventually(ctx, 90*time.Second, func() error { return b.checkClean(ctx) }); err != nil {
		return err
	}
	b.reusable = true
	if runPeriods := b.recorder.GuestRunPeriods(); len(runPeriods) > 1 {
		b.recovered = runPeriods[len(runPeriods)-1].FirstSeen
	}
	return nil
}

// waitForAgreement returns the guest once both nodes agree on its owner, epoch and desired run
// state. A node that has just returned may be behind.
func (b *testbed) waitForAgreement(ctx context.Context) (v api.VM, err error) {
	err = lab.Eventually(ctx, 30*time.Second, func() error {
		var errA error
		v, errA = b.A.GetTestGuest(ctx)
		other, errB := b.B.GetTestGuest(ctx)
		if failed := errors.Join(errA, errB); failed != nil {
			return failed
		}
		if v.Owner != other.Owner || v.Epoch != other.Epoch || v.Run != other.Run {
			return fmt.Errorf("%s says owner %s, epoch %d; %s says owner %s, epoch %d", b.A.Name, v.Owner, v.Epoch, b.B.Name, other.Owner, other.Epoch)
		}
		return nil
	})
	return v, err
}

// removeDivergedDisks removes the diverged disks that former owners have retained.
func (b *testbed) removeDivergedDisks(ctx context.Context, diverged []api.DivergedDisks) (failed error) {
	for _, k := range diverged {
		_, err := b.A.RunVmctl(ctx, "vm", "diverged", lab.GuestName, "--rm", strconv.FormatUint(k.Epoch, 10))
		failed = errors.Join(failed, err)
	}
	return failed
}

// checkClean reports the first difference between the lab and its initial state. It also removes
// any diverged disks that it finds.
func (b *testbed) checkClean(ctx context.Context) error {
	v, err := b.A.GetTestGuest(ctx)
	if err = errors.Join(err, lab.ReplicaSynced(v)); err != nil {
		return err
	}
	if len(v.Kept) > 0 {
		return errors.Join(b.removeDivergedDisks(ctx, v.Kept), fmt.Errorf("kept were %+v", v.Kept))
	}
	if v.Owner != b.A.Name || v.Protection.Now != v.Protection.Level {
		return fmt.Errorf("%s has it, protected as %s", v.Owner, v.Protection.Now)
	}
	if v.Protection.Level == "resume" {
		if err := lab.StandbyQEMUReady(v); err != nil {
			return err
		}
	}
	for i, h := range b.roles() {
		if now := b.processKinds(h); now != b.baselineProcesses[i] {
			return fmt.Errorf("on %s there were %s, now %s", h.Name, b.baselineProcesses[i], now)
		}
		if h == b.Witness {
			continue
		}
		status, err := h.API().Status(ctx)
		if err != nil {
			return err
		}
		if status.Node.Maintenance || len(status.Node.Alarms) > 0 {
			return fmt.Errorf("%s is in maintenance: %t, and has the alarms %+v", h.Name, status.Node.Maintenance, status.Node.Alarms)
		}
	}
	if open := b.webhook.ActiveAlarms(); len(open) > 0 {
		return fmt.Errorf("nobody told the end of %v", open)
	}
	return nil
}

// roles returns the guest's owner, its peer and the witness, in that order.
func (b *testbed) roles() []*lab.Host { return []*lab.Host{b.A, b.B, b.Witness} }

// processKinds returns the sorted kinds of a host's vmctl and QEMU processes.
func (b *testbed) processKinds(h *lab.Host) string {
	list, err := h.Processes(context.Background())
	if err != nil {
		return err.Error()
	}
	var kinds []string
	for _, p := range list {
		for _, kind := range []string{"node", "witness", "guard", "qemu"} {
			if p.IsKind(kind) {
				kinds = append(kinds, kind)
				break
			}
		}
	}
	slices.Sort(kinds)
	return strings.Join(kinds, " ")
}
