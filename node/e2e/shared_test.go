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
	"vmctl/node/e2e/lab"
)

// sharedTestbed returns a lab of the given kind with a protected guest on A. The lab may come from
// an earlier test. If this test passes, the lab is reset and passed on, and the reset must succeed
// for the test to pass.
//
// The test may assert only what happened since it began. It must not depend on when the guest was
// last recovered, or on receiving the same ordinary notification as an earlier test. The hosts may
// be swapped: A is whichever host owns the guest.
func sharedBench(t *testing.T, k *kind) *bench { return benchOf(t, k, false) }

// disposableTestbed returns a lab of the given kind that is destroyed after this test. The lab may
// come from an earlier test.
func lastBench(t *testing.T, k *kind) *bench { return benchOf(t, k, true) }

func benchOf(t *testing.T, k *kind, last bool) *bench {
	t.Helper()
	before := shared.take(t, k, last)
	b := &bench{t: t, kind: k, last: last}
	t.Cleanup(b.leave)
	if before == nil {
		b.form()
	} else {
		b.Lab, b.ear, b.census, b.A, b.B, b.recovered = before.Lab, before.ear, before.census, before.A, before.B, before.recovered
		b.Log = t.Logf
		b.ear.Forget()
		b.begin()
		var err error
		b.vm, err = b.A.Show(t.Context())
		b.must(err)
		b.watch()
	}
	if !last {
		t.Cleanup(func() { // runs while the recorder is still active
			if t.Failed() {
				return
			}
			ctx, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), 3*time.Minute)
			defer cancel()
			began := time.Now()
			if err := b.mend(ctx); err != nil {
				t.Errorf("after the test the lab does not become as it was: %v", err)
			}
			t.Logf("the test took %v, mending its lab %v", began.Sub(b.began).Round(time.Second/10), time.Since(began).Round(time.Second/10))
		})
	}
	return b
}

// releaseLab passes the lab to a waiting test or destroys it.
func (b *bench) leave() {
	if b.Lab != nil && b.t.Failed() {
		b.tell()
	} else if b.mended && shared.give(b.kind, b) {
		return
	}
	if err := b.close(); err != nil {
		b.t.Error(err)
	}
	shared.gone(b.kind)
}

// onReset registers a vmctl command to run on the owner when the lab is reset.
func (b *bench) afterwards(args ...string) { b.undo = append(b.undo, args) }

// swap exchanges A and B.
func (b *bench) swap() { b.A, b.B = b.B, b.A }

// reset repairs all faults and waits until the lab is as new: the same kinds of processes run, the
// guest is protected, no alarm is raised and no diverged disks remain.
func (b *bench) mend(ctx context.Context) error {
	failed := b.Heal(ctx)
	for _, h := range b.Hosts() {
		if h.Off() {
			failed = errors.Join(failed, h.PowerOn(ctx))
		}
	}
	if failed != nil {
		return failed
	}
	v, err := b.agreed(ctx)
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
		if _, err := b.A.CLI(ctx, args...); err != nil {
			return err
		}
	}
	if err := lab.Eventually(ctx, 90*time.Second, func() error { return b.inOrder(ctx) }); err != nil {
		return err
	}
	b.mended = true
	if stints := b.recorder.Stints(); len(stints) > 1 {
		b.recovered = stints[len(stints)-1].First
	}
	return nil
}

// waitForAgreement returns the guest once both nodes agree on its owner, epoch and desired run
// state. A node that has just returned may be behind.
func (b *bench) agreed(ctx context.Context) (v api.VM, err error) {
	err = lab.Eventually(ctx, 30*time.Second, func() error {
		var mine error
		v, mine = b.A.Show(ctx)
		other, its := b.B.Show(ctx)
		if failed := errors.Join(mine, its); failed != nil {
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
func (b *bench) giveUp(ctx context.Context, kept []api.Kept) (failed error) {
	for _, k := range kept {
		_, err := b.A.CLI(ctx, "vm", "kept", lab.GuestName, "--rm", strconv.FormatUint(k.Epoch, 10))
		failed = errors.Join(failed, err)
	}
	return failed
}

// checkClean reports the first difference between the lab and its initial state. It also removes
// any diverged disks that it finds.
func (b *bench) inOrder(ctx context.Context) error {
	v, err := b.A.Show(ctx)
	if err = errors.Join(err, lab.Synced(v)); err != nil {
		return err
	}
	if len(v.Kept) > 0 {
		return errors.Join(b.giveUp(ctx, v.Kept), fmt.Errorf("kept were %+v", v.Kept))
	}
	if v.Owner != b.A.Name || v.Protection.Now != v.Protection.Level {
		return fmt.Errorf("%s has it, protected as %s", v.Owner, v.Protection.Now)
	}
	if v.Protection.Level == "resume" {
		if err := lab.Covered(v); err != nil {
			return err
		}
	}
	for i, h := range b.roles() {
		if now := b.kinds(h); now != b.census[i] {
			return fmt.Errorf("on %s there were %s, now %s", h.Name, b.census[i], now)
		}
		if h == b.W {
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
	if open := b.ear.Open(); len(open) > 0 {
		return fmt.Errorf("nobody told the end of %v", open)
	}
	return nil
}

// roles returns the guest's owner, its peer and the witness, in that order.
func (b *bench) roles() []*lab.Host { return []*lab.Host{b.A, b.B, b.W} }

// processKinds returns the sorted kinds of a host's vmctl and QEMU processes.
func (b *bench) kinds(h *lab.Host) string {
	list, err := h.Processes(context.Background())
	if err != nil {
		return err.Error()
	}
	var words []string
	for _, p := range list {
		for _, kind := range []string{"node", "witness", "guard", "qemu"} {
			if p.Is(kind) {
				words = append(words, kind)
				break
			}
		}
	}
	slices.Sort(words)
	return strings.Join(words, " ")
}
