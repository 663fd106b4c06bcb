package events

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"
)

// errRefused means that the target permanently rejected this delivery, but may accept others.
var errRefused = errors.New("refused")

// errPartialDelivery means that only some of the target's recipients received the delivery. The
// delivery counts as successful, because a retry would send those recipients a duplicate.
var errPartialDelivery = errors.New("not taken for all")

// sender sends notifications to one target, such as a webhook or a mail server. It does not retry.
type sender interface {
	send(ctx context.Context, d NotificationPayload) error
	name() string // for logs; contains no secrets
}

// Notifier delivers events to the notification targets. Its methods are safe for concurrent use.
type Notifier struct {
	log      *slog.Logger
	runID    string // makes generated IDs unique across agent runs
	setupErr error
	site     SiteDescriber // may be nil
	workers  sync.WaitGroup

	mu           sync.Mutex
	idCounter    int
	lastPosition uint64 // Event.Position of the newest event so far
	repeats      repeatFilter
	outage       outage
	draining     bool            // the agent is stopping, so no mail waits for further events
	targets      []*target       // replaced, never modified
	running      context.Context // that of Run, or nil
	wake         chan struct{}   // capacity 1; makes Run recompute when the next suppression of repeated events ends
}

type target struct {
	sender
	config  NotifyTarget
	minRank int           // severityRank of the least severe event that the target receives
	wake    chan struct{} // capacity 1
	kind    string        // webhook, mail, exec or syslog
	key     string        // identifies the target across restarts

	// The following fields are guarded by Notifier.mu.
	cancel        context.CancelFunc // ends the deliveries; nil before they have begun
	queue         queue
	startPosition uint64    // events up to this journal position were handled before this agent started
	completed     int       // deliveries that were accepted or rejected
	delivered     int       // deliveries that were accepted
	failingSince  time.Time // zero while the target works
	lastErr       error
	gathering     bool // the queued mail is not due yet
}

// NewNotifier returns a notifier for the configured targets. A missing or invalid program, secret
// file or CA file is not an error here, so that it cannot prevent the agent from starting; see
// SetupError. Nothing is sent before Run is called. site may be nil.
func NewNotifier(c NotifyConfig, site SiteDescriber, log *slog.Logger) (*Notifier, error) {
	if err := c.Check(); err != nil {
		return nil, err
	}

	n := newNotifierWithSenders(nil, log)
	n.site = site
	for i := range c {
		t, err := n.newTarget(c, i)
		n.targets = append(n.targets, t)
		n.setupErr = errors.Join(n.setupErr, err)
	}
	return n, nil
}

// SetupError returns the errors of the targets that were unusable when n was created, or nil.
func (n *Notifier) SetupError() error { return n.setupErr }

func newNotifierWithSenders(senders []sender, log *slog.Logger) *Notifier {
	var id [6]byte
	_, _ = rand.Read(id[:]) // never fails
	n := &Notifier{log: log, runID: hex.EncodeToString(id[:]), repeats: repeatFilter{seen: map[eventKey]*suppression{}}, wake: make(chan struct{}, 1)}
	for _, s := range senders {
		n.targets = append(n.targets, &target{sender: s, wake: make(chan struct{}, 1)})
	}
	return n
}

// Notify queues an event for all targets and never blocks. Events queued before Run wait for it;
// events queued after Run has returned are not delivered.
func (n *Notifier) Notify(e Event) {
	now := time.Now()
	if e.Time.IsZero() {
		e.Time = now
	}
	e = e.sanitized()
	n.mu.Lock()
	defer n.mu.Unlock()
	n.lastPosition = max(n.lastPosition, e.Position)
	if repeated, ok := n.repeats.admit(e, now); ok {
		n.enqueue(e, repeated)
	}
	signalWake(n.wake)
}

// enqueue adds e to the queue of every target that should receive it. The caller must hold n.mu.
func (n *Notifier) enqueue(e Event, repeated int) {
	d := n.delivery(e, repeated)
	d.queuedAt = time.Now()
	if isHostAlarm(d) {
		n.outage = outage{active: d.State == AlarmOn, changedAt: d.queuedAt}
	}
	for _, t := range n.targets {
		if d.State == NoAlarmChange && severityRank(d.Severity) < t.minRank || d.position != 0 && d.position <= t.startPosition {
			continue
		}
		t.queue.add(d)
		signalWake(t.wake)
	}
}

// delivery builds the payload for e, and generates an ID if e has none. The caller must hold n.mu.
func (n *Notifier) delivery(e Event, repeated int) NotificationPayload {
	if e.ID == "" {
		n.idCounter++
		e.ID = fmt.Sprintf("%s-%d", n.runID, n.idCounter)
	}
	return newDelivery(e.ID, e, repeated)
}

func signalWake(wake chan struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}

// Run delivers events until ctx is done, and returns after all its goroutines have exited. It must
// be called only once.
func (n *Notifier) Run(ctx context.Context) {
	n.mu.Lock()
	n.running = ctx
	for _, t := range n.targets {
		n.startWorker(t)
	}
	n.mu.Unlock()

	for n.wait(ctx) {
		n.mu.Lock()
		for _, t := range n.repeats.expire(time.Now()) {
			n.summarize(t)
		}
		n.mu.Unlock()
	}

	n.mu.Lock()
	n.running = nil
	n.mu.Unlock()
	n.workers.Wait()

	n.mu.Lock()
	defer n.mu.Unlock()
	for _, t := range n.targets {
		if lost := len(t.queue.items) + t.queue.dropped; lost > 0 {
			n.log.Warn("notifications were not delivered; vmctl retries them after its next start", "target", t.name(), "count", lost)
		}
	}
}

// summarize queues one notification for the suppressed repeats of an event. The notification is the
// last repeat, with a count of the others. The caller must hold n.mu.
func (n *Notifier) summarize(t suppression) {
	// The repeat count excludes t.last, because that event is itself sent.
	n.enqueue(t.last, t.repeated-1)
}

// wait blocks until a period in which repeats of an event are suppressed has ended, or until a new
// event arrives. It returns false if ctx is done.
func (n *Notifier) wait(ctx context.Context) bool {
	n.mu.Lock()
	next := n.repeats.nextExpiry()
	n.mu.Unlock()
	var over <-chan time.Time
	if !next.IsZero() {
		timer := time.NewTimer(time.Until(next))
		defer timer.Stop()
		over = timer.C
	}
	select {
	case <-over:
	case <-n.wake:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// repeatWindow is how long repeats of an event are suppressed after the event was sent.
const repeatWindow = 30 * time.Second

type eventKey struct{ node, kind, vm string }

// repeatFilter suppresses repeated events. It is not safe for concurrent use.
type repeatFilter struct {
	seen map[eventKey]*suppression
}

type suppression struct {
	state    AlarmState
	until    time.Time // repeats of the event are suppressed until this time
	repeated int       // number of repeats suppressed so far
	first    uint64    // journal position of the first suppressed repeat
	last     Event
}

// admit reports whether e should be sent now. If so, it also returns the number of events that were
// suppressed before e.
func (r *repeatFilter) admit(e Event, now time.Time) (repeated int, ok bool) {
	key := eventKey{e.Node, e.Kind, e.VM}
	t := r.seen[key]
	if t == nil {
		t = &suppression{}
		r.seen[key] = t
	} else if t.state == e.State && now.Before(t.until) {
		if t.repeated++; t.repeated == 1 {
			t.first = e.Position
		}
		t.last = e
		return 0, false
	}
	repeated = t.repeated
	*t = suppression{state: e.State, until: now.Add(repeatWindow)}
	return repeated, true
}

// flush ends the suppression of all events, and returns the entries that have suppressed at least
// one repeat.
func (r *repeatFilter) flush() (list []suppression) {
	for _, t := range r.seen {
		if t.repeated > 0 {
			list = append(list, *t)
		}
	}
	clear(r.seen)
	sortByLastEvent(list)
	return list
}

// expire ends the suppression periods (repeatWindow) that are over. If an event was repeated during
// its period, expire returns its entry and starts a new period. Otherwise it forgets the event.
func (r *repeatFilter) expire(now time.Time) (list []suppression) {
	for key, t := range r.seen {
		switch {
		case now.Before(t.until):
		case t.repeated == 0:
			delete(r.seen, key)
		default:
			list = append(list, *t)
			*t = suppression{state: t.state, until: now.Add(repeatWindow)}
		}
	}
	sortByLastEvent(list)
	return list
}

func sortByLastEvent(list []suppression) {
	slices.SortFunc(list, func(a, b suppression) int { return a.last.Time.Compare(b.last.Time) })
}

// nextExpiry returns the earliest time at which the repeatWindow of an event ends, or the zero time
// if no event is being suppressed.
func (r *repeatFilter) nextExpiry() (next time.Time) {
	for _, t := range r.seen {
		if next.IsZero() || t.until.Before(next) {
			next = t.until
		}
	}
	return next
}

// oldestSuppressed returns the lowest journal position among the suppressed repeats that have not
// been reported yet, or 0 if there is none.
func (r *repeatFilter) oldestSuppressed() (position uint64) {
	for _, t := range r.seen {
		if t.repeated > 0 {
			position = minPosition(position, t.first)
		}
	}
	return position
}
