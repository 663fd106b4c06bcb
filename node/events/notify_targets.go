package events

import (
	"context"
	"fmt"
	"slices"
)

// newTarget returns target i of c. If it also returns an error, the target tries its files again at each delivery.
func (n *Notifier) newTarget(c NotifyConfig, i int) (*target, error) {
	t := &target{config: c[i], minRank: severityRank(c[i].Least), wake: make(chan struct{}, 1)}
	t.kind, t.key = c.identity(i)

	var err error
	t.sender, err = c[i].newSender(n.log)
	if err != nil {
		t.sender = lazySender{c[i], n.log}
		return t, fmt.Errorf("notify: target %d: %w", i+1, err)
	}
	return t, nil
}

// SetTargets replaces the targets. As after a restart of the agent, a changed target gets what it has missed, and a new one the
// active alarms. SetTargets returns the removed targets that have missed events. It must not be called concurrently.
func (n *Notifier) SetTargets(c NotifyConfig, alarms *Alarms) (removed []RemovedNotifyTarget) {
	former := n.currentTargets()
	if slices.EqualFunc(former, c, func(t *target, wanted NotifyTarget) bool { return t.config == wanted }) {
		return nil
	}

	next := make([]*target, len(c))
	for i := range c {
		next[i], _ = n.newTarget(c, i) // its deliveries report the error
	}

	// No alarm may begin between the list and the switch. Alarms notifies under its own lock, so that comes first.
	alarms.mu.Lock()
	defer alarms.mu.Unlock()
	n.mu.Lock()
	defer n.mu.Unlock()

	former = slices.Clone(former)
	claim := func(matches func(*target) bool) *target {
		i := slices.IndexFunc(former, matches)
		if i < 0 {
			return nil
		}
		found := former[i]
		former = slices.Delete(former, i, i+1)
		return found
	}

	predecessors := make([]*target, len(next))
	for i, t := range next {
		predecessors[i] = claim(func(old *target) bool { return old.key == t.key })
	}
	for i, t := range next {
		old := predecessors[i]
		if old == nil {
			old = claim(func(old *target) bool { return old.kind == t.kind })
		}

		switch {
		case old == nil:
			t.startPosition = n.lastPosition
			n.initTarget(t, true, alarms.notificationsLocked(), nil)
		case old.config == t.config && old.key == t.key:
			next[i] = old
			continue
		default:
			old.stopWorker()
			t.startPosition, t.completed, t.delivered, t.queue = old.startPosition, old.completed, old.delivered, old.queue
			t.queue.items, t.queue.busy = slices.Clone(old.queue.items), false
		}
		n.startWorker(t)
	}

	for _, old := range former {
		old.stopWorker()
		if missed := len(old.queue.items) + old.queue.dropped; missed > 0 {
			removed = append(removed, RemovedNotifyTarget{Name: old.name(), UndeliveredEvents: missed})
		}
	}
	n.targets = next
	return removed
}

// currentTargets returns a slice that is never modified.
func (n *Notifier) currentTargets() []*target {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.targets
}

// startWorker does nothing unless Run is running. The caller must hold n.mu.
func (n *Notifier) startWorker(t *target) {
	if n.running == nil {
		return
	}

	ctx, cancel := context.WithCancel(n.running)
	t.cancel = cancel
	n.workers.Go(func() { n.deliver(ctx, t) })
}

// stopWorker must be called with Notifier.mu held.
func (t *target) stopWorker() {
	if t.cancel != nil {
		t.cancel()
	}
}

// Message returns the text of the event notifications-dropped.
func (r RemovedNotifyTarget) Message() string {
	return fmt.Sprintf("%s was removed from the notification targets; %d events were perhaps never sent to it", r.Name, r.UndeliveredEvents)
}
