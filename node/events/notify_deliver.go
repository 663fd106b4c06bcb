package events

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"
)

// The retry backoff doubles from minBackoff up to maxBackoff.
const (
	firstPause = time.Second
	lastPause  = time.Minute
)

// retryAfterError is a delivery error with the retry delay that the target requested.
type after struct {
	error
	pause time.Duration
}

func (a after) Unwrap() error { return a.error }

// deliver sends the queued events of t in order until ctx is done.
func (n *Notifier) deliver(ctx context.Context, t *target) {
	for {
		n.mu.Lock()
		d, ok := t.queue.take()
		n.mu.Unlock()
		if !ok {
			select {
			case <-t.wake:
				continue
			case <-ctx.Done():
				return
			}
		}
		err := n.insist(ctx, t, d)
		if ctx.Err() != nil && err != nil {
			return
		}
		n.mu.Lock()
		t.queue.done(d, errors.Is(err, errRefused))
		t.ended++
		t.failing, t.reason = time.Time{}, err
		if err == nil || errors.Is(err, errPartly) {
			t.told++
		}
		n.mu.Unlock()
	}
}

// sendWithRetry retries a delivery until the target accepts or rejects it, or ctx is done. It logs
// one warning when the target starts failing, and one message when the target recovers.
func (n *Notifier) insist(ctx context.Context, t *target, d Delivery) error {
	var failing time.Time
	for pause := firstPause; ; pause = min(2*pause, lastPause) {
		err := t.send(ctx, d)
		switch {
		case err == nil:
			if !failing.IsZero() {
				n.log.Info("notifications are delivered again", "target", t.name(), "after", time.Since(failing).Round(time.Second))
			}
			return nil
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, errRefused), errors.Is(err, errPartly):
			n.log.Warn("a notification was refused", "target", t.name(), "event", d.Kind, "error", err)
			return err
		}
		if failing.IsZero() {
			failing = time.Now()
			n.fails(t, failing, err)
			n.log.Warn("cannot deliver notifications; vmctl keeps them and tries again", "target", t.name(), "error", err)
		} else {
			n.fails(t, failing, err)
			n.log.Debug("cannot deliver notifications", "target", t.name(), "error", err)
		}
		// Add jitter, so that the nodes do not all retry at once when a target recovers.
		wait := pause/2 + rand.N(pause/2)
		if a, ok := errors.AsType[after](err); ok {
			wait = max(wait, a.pause)
		}
		timer := time.NewTimer(wait)
		select {
		case <-timer.C:
		case <-ctx.Done():
			timer.Stop()
			return ctx.Err()
		}
	}
}
