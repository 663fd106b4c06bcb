package events

import (
	"context"
	"sync"
	"time"

	"vmctl/vm/wait"
)

// NotifyTargetStatus holds the delivery statistics of a notification target.
type NotifyTargetStatus struct {
	Target       string // target name, without secrets
	Delivered    int
	Waiting      int
	Lost         int       // notifications that the target rejected or that a full queue dropped
	FailingSince time.Time // start of the current outage; zero while the target works
	LastError    error     // error of the last failed delivery
}

// TargetStatuses returns the status of each target, in configuration order.
func (n *Notifier) TargetStatuses() []NotifyTargetStatus {
	n.mu.Lock()
	defer n.mu.Unlock()
	list := make([]NotifyTargetStatus, 0, len(n.targets))
	for _, t := range n.targets {
		list = append(list, NotifyTargetStatus{
			Target: t.name(), Delivered: t.delivered, Waiting: t.backlog(), Lost: t.queue.lost, FailingSince: t.failingSince, LastError: t.lastErr,
		})
	}
	return list
}

// markFailing records that deliveries to t have been failing since the given time.
func (n *Notifier) markFailing(t *target, since time.Time, reason error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	t.failingSince, t.lastErr = since, reason
}

// TestNotificationResult is the outcome of a test notification to one target.
type TestNotificationResult struct {
	Target string
	Took   time.Duration
	Err    error
}

// SendTestNotification sends e to all targets concurrently, bypassing the queues and without retries. It waits for
// each target up to that target's timeout.
func (n *Notifier) SendTestNotification(ctx context.Context, e Event) []TestNotificationResult {
	if e.Time.IsZero() {
		e.Time = time.Now()
	}
	n.mu.Lock()
	d := n.delivery(e.sanitized(), 0)
	n.mu.Unlock()
	targets := n.currentTargets()
	results := make([]TestNotificationResult, len(targets))
	var tests sync.WaitGroup
	for i, t := range targets {
		tests.Go(func() {
			began := time.Now()
			deliver := t.send
			if tester, ok := t.sender.(tester); ok {
				deliver = tester.test
			}
			err := deliver(ctx, d)
			results[i] = TestNotificationResult{Target: t.name(), Took: time.Since(began), Err: err}
		})
	}
	tests.Wait()
	return results
}

// tester is an optional interface of a sender, for test notifications. The sender that runs a
// program reports success from send even if the program fails, to prevent a retry. Its test method
// reports that failure.
type tester interface {
	test(ctx context.Context, d NotificationPayload) error
}

// Drain queues the repeats that are being suppressed, and waits until every target's queue is empty
// or ctx is done. It does not wait for targets that are failing.
func (n *Notifier) Drain(ctx context.Context) {
	n.mu.Lock()
	for _, t := range n.repeats.flush() {
		n.summarize(t)
	}
	n.draining = true
	for _, t := range n.targets {
		signalWake(t.wake)
	}
	n.mu.Unlock()
	for !n.isDrained() && wait.Sleep(ctx, drainPollInterval) {
	}
}

// drainPollInterval is how often Drain checks the queues.
const drainPollInterval = 10 * time.Millisecond

// isDrained reports whether every target either has an empty queue or is failing.
func (n *Notifier) isDrained() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, t := range n.targets {
		if len(t.queue.items) > 0 && t.failingSince.IsZero() {
			return false
		}
	}
	return true
}
