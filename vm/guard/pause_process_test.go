package guard

import (
	"context"
	"errors"
	"testing"
	"time"
)

func TestPauseEndedInTime(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	ctx := t.Context()
	if err := b.client.AnnouncePause(ctx, 1, time.Minute); err != nil {
		t.Fatal(err)
	}
	if err := b.client.AnnouncePause(ctx, 2, time.Minute); !errors.Is(err, errPauseBusy) {
		t.Errorf("second pause: %v", err)
	}
	stopGuest(t, b.launch.QMPSocket)
	if aborted, err := b.client.EndPause(ctx, 1); aborted || err != nil {
		t.Errorf("ended %v, %v", aborted, err)
	}
	if err := b.client.AnnouncePause(ctx, 1, time.Minute); !errors.Is(err, errPauseUsed) {
		t.Errorf("used id: %v", err)
	}
	if _, err := b.client.EndPause(ctx, 9); !errors.Is(err, errPauseUnknown) {
		t.Errorf("unknown id: %v", err)
	}
	// The guest was left stopped on purpose, so even a client disconnect must not resume it.
	second := b.attach()
	_ = b.client.Close()
	b.client = second
	if s := b.status(); s.Resuming || s.OpenPauseID != 0 || b.shared.Conts.Load() != 0 {
		t.Errorf("the guard interfered with a deliberately paused guest: %+v", s)
	}
}

func TestPauseAbortedByGuard(t *testing.T) {
	t.Run("bound", func(t *testing.T) {
		t.Parallel()
		b := startFixture(t)
		ctx := t.Context()
		if err := b.client.AnnouncePause(ctx, 1, 50*time.Millisecond); err != nil {
			t.Fatal(err)
		}
		stopGuest(t, b.launch.QMPSocket)
		b.waitForTicks()
		if s := b.status(); !s.PauseAborted {
			t.Errorf("the guest runs, but PauseEnded is not set: %+v", s)
		}
		// A QMP `stop` that arrives after the guard has aborted the pause must not leave the guest
		// paused.
		stopGuest(t, b.launch.QMPSocket)
		b.waitForTicks()
		if aborted, err := b.client.EndPause(ctx, 1); !aborted || err != nil {
			t.Errorf("ended %v, %v", aborted, err)
		}
		if aborted, err := b.client.EndPause(ctx, 1); !aborted || err != nil {
			t.Errorf("repeated EndPause: aborted %v, %v", aborted, err)
		}
		if err := b.client.AnnouncePause(ctx, 2, time.Minute); err != nil {
			t.Errorf("next pause: %v", err)
		}
	})
	t.Run("agent killed", func(t *testing.T) {
		t.Parallel()
		b := startFixture(t)
		agent, _ := b.runRole("agent", "AGENT_PAUSE=1")
		stopGuest(t, b.launch.QMPSocket)
		b.renew(NoLeaseDeadline)
		b.shared.LateStop.Store(1) // the agent's stop, which QEMU reads after the guard's cont
		_ = agent.Process.Kill()
		b.waitForTicks()
		b.waitUntil("continued again", func() bool { return b.shared.Conts.Load() == 2 })
		b.waitUntil("settled", func() bool { return !b.status().Resuming })
		if aborted, err := b.client.EndPause(t.Context(), 1); !aborted || err != nil {
			t.Errorf("ended %v, %v", aborted, err)
		}
	})
}

// While QMP hangs, EndPause still reports the abort, no new pause can begin, and the lease is still
// enforced.
func TestHungMonitor(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	ctx := t.Context()
	// Stop the guest before AnnouncePause, which does not use the monitor. Afterwards the pause could
	// time out before this process gets to run again.
	stopGuest(t, b.launch.QMPSocket)
	b.shared.Hang.Store(1)
	if err := b.client.AnnouncePause(ctx, 1, 30*time.Millisecond); err != nil {
		t.Fatal(err)
	}
	b.waitUntil("pause ended", func() bool { return b.status().PauseAborted })
	if b.shared.Conts.Load() != 0 {
		t.Error("a hung QEMU has continued")
	}
	short, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
	defer cancel()
	if aborted, err := b.client.EndPause(short, 1); !aborted || !errors.Is(err, errPauseBusy) {
		t.Errorf("ended %v, %v", aborted, err)
	}
	if err := b.client.AnnouncePause(ctx, 2, time.Minute); !errors.Is(err, errPauseBusy) {
		t.Errorf("pause while a cont is in flight: %v", err)
	}
	b.expireIn(200 * time.Millisecond)
	b.waitStopped()
	b.assertFrozen()
	b.renew(NoLeaseDeadline)
	b.shared.Hang.Store(0)
	b.waitForTicks()
	b.waitUntil("settled", func() bool { return !b.status().Resuming })
	if err := b.client.AnnouncePause(ctx, 2, time.Minute); err != nil {
		t.Errorf("pause after the cont completed: %v", err)
	}
}

// The guard does not resume a guest that stopped for another reason, such as an I/O error.
func TestIOErrorStopIsNotResumed(t *testing.T) {
	t.Parallel()
	b := startFixture(t)
	b.shared.Status.Store(2) // io-error
	b.shared.Paused.Store(1)
	if err := b.client.AnnouncePause(t.Context(), 1, 10*time.Millisecond); err != nil {
		t.Fatal(err)
	}
	if aborted, err := b.client.EndPause(t.Context(), 1); err != nil {
		t.Fatal(aborted, err)
	}
	second := b.attach()
	if err := second.AnnouncePause(t.Context(), 2, time.Minute); err != nil {
		t.Fatal(err)
	}
	_ = second.Close()
	// If EndPause arrived before the guard noticed the disconnect, the pause would end normally.
	b.waitUntil("pause dropped", func() bool { return b.status().OpenPauseID == 0 })
	if aborted, err := b.client.EndPause(t.Context(), 2); !aborted || err != nil {
		t.Fatalf("ended %v, %v", aborted, err)
	}
	if n := b.shared.Conts.Load(); n != 0 {
		t.Errorf("a guest with an I/O error was resumed %d times", n)
	}
}
