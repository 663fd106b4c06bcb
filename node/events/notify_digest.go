package events

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha"
	"vmctl/node/model"
)

// The loss of a host causes several events for each guest. A mail target gets them as one message, a digest.
const (
	// digestLead is how long an event waits for the alarm about the host, which may be raised after its first consequences.
	digestLead = 15 * time.Second
	// A digest gathers events for at least digestMin, which outlasts the delay of not-protected and repeatWindow. It ends
	// after a pause of digestQuiet, or at digestMax.
	digestMin   = 35 * time.Second
	digestQuiet = 10 * time.Second
	digestMax   = 90 * time.Second
	// stragglerDelay is how long lesser events wait for the next digest while the host is away. Some, such as
	// clock-behind, come a minute after the failover.
	stragglerDelay = 30 * time.Minute
	// digestAftermath is how long digests go on after the host's return, while the guests' alarms end.
	digestAftermath = 10 * time.Minute

	// maxGathered ends a digest early, because a full queue drops events.
	maxGathered = maxQueued * 3 / 4

	describeTimeout = 10 * time.Second
)

// SiteDescriber provides the beginning of a digest.
type SiteDescriber interface {
	// DescribeSite returns the present incidents as text, or "" if it cannot tell.
	DescribeSite(ctx context.Context) string
}

// outage is the last known state of the alarm about lost hosts.
type outage struct {
	active    bool
	changedAt time.Time
}

func (o outage) covers(at time.Time) bool {
	isAftermath := !o.changedAt.IsZero() && at.Before(o.changedAt.Add(digestAftermath))
	return o.active || isAftermath
}

const hostAlarm = string(ha.AlarmPeerLost)

func isHostAlarm(d NotificationPayload) bool { return d.Kind == hostAlarm }

// fitsDigest leaves a message of its own to an alarm with another cause.
func fitsDigest(d NotificationPayload) bool {
	return d.State == NoAlarmChange || model.FollowsHostLoss(d.Kind)
}

// mailDue returns when the head of a mail queue is to be sent, and whether as a digest.
func mailDue(items []NotificationPayload, o outage) (due time.Time, isDigest bool) {
	head := items[0]
	switch {
	case !fitsDigest(head):
		return head.queuedAt, false
	case o.covers(head.queuedAt):
		return digestDue(items, o), true
	case head.VM == "" && head.State == NoAlarmChange:
		return head.queuedAt, false
	}
	return head.queuedAt.Add(digestLead), false
}

func digestDue(items []NotificationPayload, o outage) time.Time {
	if len(items) >= maxGathered {
		return items[0].queuedAt
	}

	first := slices.IndexFunc(items, isHostAlarm)
	if first < 0 {
		first = slices.IndexFunc(items, isUrgent)
	}
	if first < 0 && o.active {
		return items[0].queuedAt.Add(stragglerDelay)
	}

	began := items[max(first, 0)].queuedAt
	quietAfter := items[len(items)-1].queuedAt.Sub(began) + digestQuiet
	return began.Add(min(max(quietAfter, digestMin), digestMax))
}

func isUrgent(d NotificationPayload) bool {
	return d.State != NoAlarmChange || d.Severity == NotifySeverityAlarm
}

// backlog counts the deliveries that wait for the target rather than for further events. The caller must hold Notifier.mu.
func (t *target) backlog() int {
	if t.gathering {
		return 0
	}
	return len(t.queue.items)
}

// takeMail is queue.take for a mail target. It waits until the next message is due, and fails if ctx is done first.
func (n *Notifier) takeMail(ctx context.Context, t *target) (NotificationPayload, bool) {
	for {
		d, delay, ok := n.takeDueMail(t)
		if delay <= 0 {
			return n.withSiteDescription(ctx, d), ok
		}

		select {
		case <-time.After(delay):
		case <-t.wake:
		case <-ctx.Done():
			return NotificationPayload{}, false
		}
	}
}

func (n *Notifier) takeDueMail(t *target) (d NotificationPayload, delay time.Duration, ok bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(t.queue.items) == 0 {
		return d, 0, false
	}

	due, isDigest := mailDue(t.queue.items, n.outage)
	if time.Until(due) > 0 && advanceUnrelatedAlarm(t.queue.items) {
		due, isDigest = mailDue(t.queue.items, n.outage)
	}

	delay = time.Until(due)
	t.gathering = delay > 0 && !n.draining
	if t.gathering {
		return d, delay, false
	}

	if isDigest {
		t.queue.items = foldDigest(t.queue.items)
	}
	d, ok = t.queue.take()
	return d, 0, ok
}

// advanceUnrelatedAlarm moves the oldest alarm with another cause to the head, and reports whether there is one. It must not
// wait behind gathered mail, since a host with a failing drive may not live until that is due.
func advanceUnrelatedAlarm(items []NotificationPayload) bool {
	i := slices.IndexFunc(items, func(d NotificationPayload) bool { return !fitsDigest(d) })
	if i < 0 {
		return false
	}

	alarm := items[i]
	copy(items[1:], items[:i])
	items[0] = alarm
	return true
}

func (n *Notifier) withSiteDescription(ctx context.Context, d NotificationPayload) NotificationPayload {
	n.mu.Lock()
	isStopping := n.draining
	n.mu.Unlock()
	if n.site == nil || isStopping || (d.folded == 0 && !isHostAlarm(d)) {
		return d
	}

	ctx, cancel := context.WithTimeout(ctx, describeTimeout)
	defer cancel()
	d.Message = strings.TrimSpace(n.site.DescribeSite(ctx) + "\n\n" + d.Message)
	return d
}

// foldDigest returns the queue with a digest at its head. The loss and the return of a host each get their own.
func foldDigest(items []NotificationPayload) []NotificationPayload {
	var parts, rest []NotificationPayload
	hostAlarms := 0
	for _, d := range items {
		if isHostAlarm(d) {
			hostAlarms++
		}
		if hostAlarms < 2 && fitsDigest(d) {
			parts = append(parts, d)
		} else {
			rest = append(rest, d)
		}
	}
	if len(parts) < 2 {
		return items
	}
	return slices.Insert(rest, 0, digestOf(parts))
}

// subjectRank keeps good news from heading a digest that has bad news.
func subjectRank(d NotificationPayload) int {
	highest := severityRank(NotifySeverityAlarm)
	switch {
	case isHostAlarm(d):
		return highest + 2
	case d.State == AlarmOn:
		return highest + 1
	case d.State == AlarmOff:
		return severityRank(NotifySeverityInfo)
	}
	return severityRank(d.Severity)
}

// digestOf takes its subject from the most telling part, and holds the target's cursor at the oldest.
func digestOf(parts []NotificationPayload) NotificationPayload {
	digest := slices.MaxFunc(parts, func(a, b NotificationPayload) int { return subjectRank(a) - subjectRank(b) })
	digest.folded = len(parts) - 1
	digest.ID += "+" + parts[len(parts)-1].ID // a digest with more events is no duplicate
	digest.Repeated = 0

	lines := []string{fmt.Sprintf("This message sums up %d events:\n", len(parts))}
	for _, d := range parts {
		digest.position = minPosition(digest.position, d.position)
		digest.preexisting = digest.preexisting || d.preexisting
		digest.Repeated += d.Repeated
		lines = append(lines, fmt.Sprintf("%s %s: %s", d.Time, mailTitle(d), d.Message))
	}
	digest.Message = strings.Join(lines, "\n")
	return digest
}
