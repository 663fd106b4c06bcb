package events

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"vmctl/vm/wait"
)

// The retry backoff doubles from minBackoff up to maxBackoff.
const (
	minBackoff = time.Second
	maxBackoff = time.Minute
)

// retryAfterError is a delivery error with the retry delay that the target requested.
type retryAfterError struct {
	error
	delay time.Duration
}

func (a retryAfterError) Unwrap() error { return a.error }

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
		err := n.sendWithRetry(ctx, t, d)
		if ctx.Err() != nil && err != nil {
			return
		}
		n.mu.Lock()
		t.queue.done(d, errors.Is(err, errRefused))
		t.completed++
		t.failingSince, t.lastErr = time.Time{}, err
		if err == nil || errors.Is(err, errPartialDelivery) {
			t.delivered++
		}
		n.mu.Unlock()
	}
}

// sendWithRetry retries a delivery until the target accepts or rejects it, or ctx is done. It logs
// one warning when the target starts failing, and one message when the target recovers.
func (n *Notifier) sendWithRetry(ctx context.Context, t *target, d NotificationPayload) error {
	var failingSince time.Time
	for backoff := minBackoff; ; backoff = min(2*backoff, maxBackoff) {
		err := t.send(ctx, d)
		switch {
		case err == nil:
			if !failingSince.IsZero() {
				n.log.Info("notifications are delivered again", "target", t.name(), "after", time.Since(failingSince).Round(time.Second))
			}
			return nil
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, errRefused), errors.Is(err, errPartialDelivery):
			n.log.Warn("a notification was refused", "target", t.name(), "event", d.Kind, "error", err)
			return err
		}
		if failingSince.IsZero() {
			failingSince = time.Now()
			n.markFailing(t, failingSince, err)
			n.log.Warn("cannot deliver notifications; vmctl keeps them and tries again", "target", t.name(), "error", err)
		} else {
			n.markFailing(t, failingSince, err)
			n.log.Debug("cannot deliver notifications", "target", t.name(), "error", err)
		}
		// Add jitter, so that the nodes do not all retry at once when a target recovers.
		delay := backoff/2 + rand.N(backoff/2)
		if a, ok := errors.AsType[retryAfterError](err); ok {
			delay = max(delay, a.delay)
		}
		if !wait.Sleep(ctx, delay) {
			return ctx.Err()
		}
	}
}
