package guard

import (
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/boottime"
)

func TestFreezeAtDeadlineAndThaw(t *testing.T) {
	t.Parallel()
	b := startFixture(t, "FAKE_GAP_US=0") // eight busy threads simulate a loaded host
	b.waitForTicks()
	deadline := b.expireIn(150 * time.Millisecond)
	b.waitStopped()
	s := b.status()
	if !s.Frozen || s.Freezes != 1 || s.Deadline != deadline {
		t.Fatalf("status after the deadline: %+v", s)
	}
	b.assertFrozen()
	t.Logf("last tick %v after the deadline, stop sent after %v",
		time.Duration(b.shared.lastTick()-deadline), time.Duration(s.LastFreezeLatencyNS))
	b.renew(NoLeaseDeadline)
	b.waitForTicks()
	if after := b.status(); after.PID != s.PID || after.StartTime != s.StartTime || after.Frozen || after.AllThreadsStopped {
		t.Errorf("status after the thaw: %+v", after)
	}
}

func TestRefreezeAfterStraySIGCONT(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	b.expireIn(200 * time.Millisecond)
	b.waitStopped()
	for range 3 {
		if err := syscall.Kill(b.client.QEMUPID(), syscall.SIGCONT); err != nil {
			t.Fatal(err)
		}
		b.waitStopped()
		b.waitUntil("every thread stopped", func() bool { return len(runningThreads(t, b.client.QEMUPID())) == 0 })
		b.assertFrozen()
	}
	if s := b.status(); s.Freezes != 1 {
		t.Errorf("a repeated freeze counts as %d missed deadlines", s.Freezes)
	}
}

func TestRenewRefusals(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	ctx := t.Context()
	for _, c := range []struct {
		name  string
		epoch uint64
		at    int64
		want  error
	}{
		{"stale", 6, NoLeaseDeadline, errStaleEpoch},
		{"unknown", 8, NoLeaseDeadline, errUnknownEpoch},
		{"past", 7, boottime.NowNS(), ErrPastDeadline},
		{"negative", 7, -5, ErrPastDeadline},
	} {
		if err := b.client.RenewLease(ctx, c.epoch, c.at); !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", c.name, err, c.want)
		}
	}
	if err := b.client.KillQEMUOfEpoch(ctx, 6); !errors.Is(err, errStaleEpoch) {
		t.Errorf("stale revoke: %v", err)
	}
	if err := b.client.KillQEMUOfEpoch(ctx, 8); !errors.Is(err, errUnknownEpoch) {
		t.Errorf("unknown revoke: %v", err)
	}
	if err := b.client.ActivateStandbyWithLease(ctx, 8, NoLeaseDeadline); !errors.Is(err, errNotStandby) {
		t.Errorf("claim of a guest that is not a standby: %v", err)
	}
	// Rejected renewals must not thaw a frozen guest.
	b.expireIn(200 * time.Millisecond)
	b.waitStopped()
	for epoch := range uint64(10) {
		if epoch != b.launch.Epoch {
			_ = b.client.RenewLease(ctx, epoch, NoLeaseDeadline)
		}
	}
	_ = b.client.RenewLease(ctx, b.launch.Epoch, boottime.NowNS()-1)
	b.assertFrozen()
}

func TestRevokeKillsAndRecords(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name string
		end  func(b *fixture) error
		want ExitReason
		sig  syscall.Signal
		env  string
	}{
		{"revoke", func(b *fixture) error { return b.client.KillQEMUOfEpoch(b.Context(), 7) }, ReasonRevoked, syscall.SIGKILL, ""},
		{"revoke frozen", func(b *fixture) error {
			b.expireIn(200 * time.Millisecond)
			b.waitStopped()
			return b.client.KillQEMUOfEpoch(b.Context(), 7)
		}, ReasonRevoked, syscall.SIGKILL, ""},
		{"kill", func(b *fixture) error { return b.client.Kill(b.Context()) }, ReasonKilled, syscall.SIGKILL, ""},
		{"terminate", func(b *fixture) error { return b.client.Terminate(b.timeoutContext(), time.Minute) }, ReasonTerminated, syscall.SIGTERM, ""},
		{"terminate deaf", func(b *fixture) error {
			return b.client.Terminate(b.timeoutContext(), 50*time.Millisecond)
		}, ReasonTerminated, syscall.SIGKILL, "FAKE_DEAF=1"},
		{"terminate frozen", func(b *fixture) error {
			b.expireIn(200 * time.Millisecond)
			b.waitStopped()
			return b.client.Terminate(b.timeoutContext(), time.Minute)
		}, ReasonTerminated, syscall.SIGKILL, ""},
		{"freeze while terminating", func(b *fixture) error {
			b.expireIn(200 * time.Millisecond)
			return b.client.Terminate(b.timeoutContext(), time.Minute)
		}, ReasonTerminated, syscall.SIGKILL, "FAKE_DEAF=1"},
		{"guard asked", func(b *fixture) error { return syscall.Kill(b.status().GuardPID, syscall.SIGTERM) }, ReasonTerminated, syscall.SIGTERM, ""},
		{"others", func(b *fixture) error { return b.client.KillQEMUDirectly() }, ReasonExited, syscall.SIGKILL, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			b := startFixture(t, c.env)
			other := b.attach()
			pid := b.client.QEMUPID()
			b.waitForTicks()
			if err := c.end(b); err != nil {
				t.Fatal(err)
			}
			r := b.waitForExit()
			if isAlive(pid) {
				t.Error("QEMU is alive after its exit was reported")
			}
			if r.PID != pid || r.Reason != c.want || r.Signal != int(c.sig) || r.Code != -1 || r.Time.IsZero() {
				t.Errorf("record %+v, want reason %s, signal %d", r, c.want, c.sig)
			}
			if !strings.Contains(r.Output, "fake QEMU starts") {
				t.Errorf("record lacks the output: %q", r.Output)
			}
			<-other.Done()
			if _, ok := other.QEMUExitRecord(); !ok {
				t.Error("the other client was not notified of the exit")
			}
			if err := b.client.RenewLease(t.Context(), 7, NoLeaseDeadline); !errors.Is(err, ErrGone) {
				t.Errorf("renewal of a guest that is gone: %v", err)
			}
			_, err := Attach(t.Context(), b.launch.ConfigPath)
			var gone *QEMUExitedError
			if !errors.As(err, &gone) || gone.Record == nil || gone.Record.PID != pid {
				t.Errorf("attach to a guest that is gone: %v", err)
			}
			if _, err := os.Stat(b.launch.Socket); err == nil {
				t.Error("the socket was not removed")
			}
		})
	}
}

// A frozen guest executes nothing more, no matter how it is killed.
func TestFrozenGuestDoesNotRunWhenKilled(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(b *fixture) error{
		"revoke":    func(b *fixture) error { return b.client.KillQEMUOfEpoch(b.Context(), 7) },
		"kill":      func(b *fixture) error { return b.client.Kill(b.Context()) },
		"terminate": func(b *fixture) error { return b.client.Terminate(b.timeoutContext(), time.Minute) },
		"others":    func(b *fixture) error { return b.client.KillQEMUDirectly() },
		"guard":     func(b *fixture) error { return syscall.Kill(b.status().GuardPID, syscall.SIGKILL) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := startFixture(t, "FAKE_GAP_US=0")
			b.waitForTicks()
			b.expireIn(200 * time.Millisecond)
			b.waitStopped()
			b.assertFrozen()
			pid, ticks := b.client.QEMUPID(), b.shared.ticks()
			if err := end(b); err != nil {
				t.Fatal(err)
			}
			b.waitUntil("QEMU is gone", func() bool { return !isAlive(pid) })
			if more := b.shared.ticks() - ticks; more != 0 {
				t.Errorf("the frozen guest ticked %d times while being killed", more)
			}
		})
	}
}

func TestQEMUDiesWithGuard(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	s := b.status()
	if err := syscall.Kill(s.GuardPID, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	b.waitUntil("QEMU is gone", func() bool { return !isAlive(s.PID) })
	if r := b.waitForExit(); r.PID != -1 {
		t.Errorf("a killed guard left an exit record: %+v", r)
	}
	if _, err := Attach(t.Context(), b.launch.ConfigPath); !errors.Is(err, ErrGone) {
		t.Errorf("attach: %v", err)
	}
}

// KillQEMUDirectly works while the guard is stopped.
func TestKillWithoutGuard(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	s := b.status()
	_ = syscall.Kill(s.GuardPID, syscall.SIGSTOP)
	if err := b.client.KillQEMUDirectly(); err != nil {
		t.Fatal(err)
	}
	b.waitUntil("QEMU is gone", func() bool { return !isAlive(s.PID) })
	_ = syscall.Kill(s.GuardPID, syscall.SIGCONT)
	b.waitForExit()
}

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
