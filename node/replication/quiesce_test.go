package replication

import (
	"context"
	"errors"
	"testing"
	"time"

	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/store/bubbletest"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

// captureQuiesced plays a capture that waits for its pause, which then takes a minute.
func captureQuiesced(t *testing.T, s *testPrimary, delay time.Duration, inFreeze func()) error {
	s.Capturer.pauseMu.Lock()
	defer s.Capturer.pauseMu.Unlock()

	take := checkpoint.CaptureOptions{CaptureDisks: func(context.Context) error { return nil }}
	take = s.Capturer.quiesced(take, func(ctx context.Context, pause func(context.Context) error) error {
		inFreeze()
		return pause(ctx)
	})
	return take.WrapPause(t.Context(), func(ctx context.Context) error {
		if !wait.Sleep(ctx, delay) {
			return ctx.Err()
		}

		defer time.Sleep(time.Minute)
		return take.CaptureDisks(ctx)
	})
}

func TestLatePauseOfWindowsIsNotQuiesced(t *testing.T) {
	for _, test := range []struct {
		os    string
		delay time.Duration
		want  error
	}{{specs.OSWindows, 8 * time.Second, nil}, {specs.OSWindows, 11 * time.Second, errFreezeExpired}, {"", time.Minute, nil}} {
		s := newTestPrimary(t)
		err := s.guest.UpdateRecord(func(r *records.Guest) { r.Spec.OS = test.os })
		if err != nil {
			t.Fatal(err)
		}

		bubbletest.Test(t, func(t *testing.T) {
			err := captureQuiesced(t, s, test.delay, func() { time.Sleep(time.Minute) })
			if !errors.Is(err, test.want) {
				t.Errorf("%+v: %v", test, err)
			}
		})
	}
}

func TestReplicationMayStartDuringAFreeze(t *testing.T) {
	s := newTestPrimary(t)
	err := captureQuiesced(t, s, 0, func() {
		if !s.Capturer.pauseMu.TryLock() {
			t.Fatal("the freeze keeps replication from starting")
		}
		defer s.Capturer.pauseMu.Unlock()
		s.guest.SetProtector(new(checkpoint.Protector))
	})
	if !errors.Is(err, errChangedInFreeze) {
		t.Errorf("the snapshot has paused the guest behind its new protector: %v", err)
	}
}
