package scheduler

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
)

const second = time.Second

// harness drives one node's planner as a well-behaved caller: a start succeeds after startTime
// unless the guest is set to fail. The harness logs events and actions.
type harness struct {
	t           *testing.T
	now         ha.Time
	planner     *RecoveryPlanner
	guests      map[ha.GuestID]*GuestStateReport
	peer        PeerNodeStateReport
	fails       map[ha.GuestID]string // why each start fails; "resume:..." fails only resumes
	failbackErr string
	startTime   time.Duration
	pending     []pending
	starts      []AttemptGuestStart
	log         strings.Builder
}

type pending struct {
	at ha.Time
	ev func()
}

func newHarness(t *testing.T) *harness {
	return &harness{t: t, now: ha.Time(100 * second), planner: NewRecoveryPlanner("b", DefaultRecoveryTiming()), guests: map[ha.GuestID]*GuestStateReport{},
		fails: map[ha.GuestID]string{}, startTime: second, peer: PeerNodeStateReport{Name: "a", Up: true}}
}

func policy(change func(*RecoveryPolicy)) RecoveryPolicy {
	p := RecoveryPolicy{Action: Resume, Attempts: 3, Backoff: 5 * second, Failback: FailbackNever, Settle: 60 * second}
	if change != nil {
		change(&p)
	}
	return p
}

func after(names ...string) func(*RecoveryPolicy) { return func(p *RecoveryPolicy) { p.After = names } }
func priority(n int) func(*RecoveryPolicy)        { return func(p *RecoveryPolicy) { p.Priority = n } }

func (b *harness) logf(format string, args ...any) {
	fmt.Fprintf(&b.log, "%7.2f "+format+"\n", append([]any{float64(b.now)/1e9 - 100}, args...)...)
}

// addPeerGuest adds a guest that the peer owns and runs.
func (b *harness) addPeerGuest(name string, change func(*RecoveryPolicy)) {
	id := ha.GuestID(name)
	b.guests[id] = &GuestStateReport{ID: id, Name: name, Policy: policy(change), Home: "a", Run: true, Epoch: 1, Covered: true}
	b.peer.Running = append(b.peer.Running, id)
	b.report(id)
	b.feed(b.peer)
}

func (b *harness) report(id ha.GuestID) { b.feed(*b.guests[id]) }

func (b *harness) change(name string, change func(*GuestStateReport)) {
	change(b.guests[ha.GuestID(name)])
	b.report(ha.GuestID(name))
}

func (b *harness) changePeer(change func(*PeerNodeStateReport)) {
	change(&b.peer)
	b.logf("peer up=%v maintenance=%v alarm=%q running=%v", b.peer.Up, b.peer.Maintenance, b.peer.Alarm, b.peer.Running)
	b.feed(b.peer)
}

func (b *harness) peerDies() {
	b.changePeer(func(p *PeerNodeStateReport) { p.Up, p.Running = false, nil })
}

// takeOver makes this node the owner of the guests, in order, as the lease core would.
func (b *harness) takeOver(names ...string) {
	for _, name := range names {
		b.logf("-- %s fails over", name)
		b.change(name, func(g *GuestStateReport) { g.Mine, g.Epoch, g.Taking, g.Resumable = true, g.Epoch+1, true, true })
	}
}

// feed delivers an event and executes the resulting actions.
func (b *harness) feed(ev Event) {
	for _, action := range b.planner.Step(b.now, ev) {
		b.execute(action)
	}
}

func (b *harness) execute(action Action) {
	switch a := action.(type) {
	case AttemptGuestStart:
		b.logf("%s: start by %s, counts %v: %s", a.ID, a.Method, a.EarlyCrashIsFailure, a.Reason)
		b.starts = append(b.starts, a)
		b.later(b.startTime, func() { b.finishStart(a) })
	case PersistStartAbandonedReason:
		b.logf("%s: persist give-up reason %q", a.ID, a.Reason)
		b.guests[a.ID].GaveUp = a.Reason
	case Alarm:
		b.logf("%s: alarm %s on=%v %s", a.ID, a.Kind, a.On, a.Text)
	case RecoveryExplanation:
		b.logf("%s: %s: %s", a.ID, a.Kind, a.Text)
	case StartFailback:
		b.logf("%s: fail back to %s", a.ID, a.To)
		b.later(second, func() { b.finishFailback(a) })
	}
}

func (b *harness) later(d time.Duration, f func()) {
	b.pending = append(b.pending, pending{b.now + ha.Time(d), f})
}

// finishStart reports the result of a start attempt to the planner.
func (b *harness) finishStart(s AttemptGuestStart) {
	g := b.guests[s.ID]
	if g.Epoch != s.Epoch || !g.Mine {
		return
	}
	reason, onlyResume := b.fails[s.ID], strings.HasPrefix(b.fails[s.ID], "resume:")
	if reason != "" && (!onlyResume || s.Method == Resume) {
		if onlyResume { // the replica's disks are promoted anyway
			g.Taking = false
		}
		b.feed(StartFailed{ID: s.ID, Method: s.Method, Reason: reason})
		b.report(s.ID)
		return
	}
	b.logf("-- %s runs", s.ID)
	b.change(string(s.ID), func(g *GuestStateReport) { g.Running, g.Taking = true, false })
}

func (b *harness) finishFailback(a StartFailback) {
	if b.failbackErr == "" {
		b.change(string(a.ID), func(g *GuestStateReport) { g.Mine, g.Running, g.Synced, g.Epoch = false, false, false, g.Epoch+1 })
		b.peer.Running = append(b.peer.Running, a.ID)
		b.feed(b.peer)
	}
	b.feed(FailbackDone{ID: a.ID, Err: b.failbackErr})
}

func (b *harness) run(d time.Duration) {
	for end := b.now + ha.Time(d); b.now < end; {
		b.now += ha.Time(100 * time.Millisecond)
		for i := 0; i < len(b.pending); {
			if b.pending[i].at > b.now {
				i++
				continue
			}
			f := b.pending[i].ev
			b.pending = slices.Delete(b.pending, i, i+1)
			f()
		}
		b.feed(Tick{})
	}
}
