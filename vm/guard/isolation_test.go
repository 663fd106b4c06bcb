package guard

import (
	"errors"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/boottime"
)

func TestIsolation(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name    string
		launch  LeaseExpiryPolicy
		set     LeaseExpiryPolicy // the policy to set while the guest runs; empty sets none
		stopped bool
	}{
		{"default", "", "", false},
		{"freeze", FreezeOnLeaseExpiry, "", false},
		{"stop", KillOnLeaseExpiry, "", true},
		{"stop, said later", FreezeOnLeaseExpiry, KillOnLeaseExpiry, true},
		{"freeze, said later", KillOnLeaseExpiry, FreezeOnLeaseExpiry, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			b := newFixture(t)
			b.launch.Isolation = c.launch
			b.start()
			if c.set != "" {
				if err := b.client.SetLeaseExpiryPolicy(t.Context(), c.set); err != nil {
					t.Fatal(err)
				}
			}
			b.waitForTicks()
			pid, deadline := b.client.QEMUPID(), b.expireIn(200*time.Millisecond)
			if !c.stopped {
				b.waitStopped()
				b.assertFrozen()
				b.renew(NoLeaseDeadline)
				b.waitForTicks()
				return
			}
			r := b.waitForExit()
			if r.Reason != ReasonKilledAtExpiry || r.Signal != int(syscall.SIGKILL) || r.PID != pid {
				t.Errorf("record %+v", r)
			}
			if at := r.Time.Sub(time.Now().Add(time.Duration(deadline - boottime.NowNS()))); at < -time.Millisecond {
				t.Errorf("QEMU was killed %v before the deadline", -at)
			}
			if err := b.client.RenewLease(t.Context(), 7, NoLeaseDeadline); !errors.Is(err, ErrGone) {
				t.Errorf("renewal after QEMU exited: got %v, want ErrGone", err)
			}
		})
	}
}

func TestIsolationRefused(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	if err := b.client.SetLeaseExpiryPolicy(t.Context(), "thaw"); !errors.Is(err, errMalformed) {
		t.Errorf("unknown isolation name: %v", err)
	}
	if _, err := b.client.call(t.Context(), verbIsolation, 2); !errors.Is(err, errMalformed) {
		t.Errorf("unknown isolation number: %v", err)
	}
	l := b.launch
	l.ID, l.Isolation = "x", "thaw"
	if err := l.Validate(); err == nil {
		t.Error("a launch with an unknown isolation was accepted")
	}
}
