package scheduler

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
)

// TestInvariants feeds the planner random but plausible events and checks every action against the
// invariants in doc.go. After the faults end, every guest that should run must be running or have
// an alarm.
func TestInvariants(t *testing.T) {
	seeds := uint64(1000)
	switch {
	case underRace: // a planner has no goroutines, so a few seeds suffice; `make sim` runs all
		seeds = 50
	case testing.Short():
		seeds = 300
	}
	for seed := range seeds {
		if violation, _ := runSeed(seed, false); violation != "" {
			_, trace := runSeed(seed, true)
			t.Fatalf("seed %d: %s\n%s", seed, violation, trace.String())
		}
	}
}

// runSeed runs the events of one seed until the first violation.
func runSeed(seed uint64, verbose bool) (violation string, trace *strings.Builder) {
	w := newWorld(seed, verbose)
	for range 200 {
		if w.act(); w.violation != "" {
			return w.violation, &w.trace
		}
	}
	w.heal()
	return w.violation, &w.trace
}

// world simulates one node, with a caller that eventually answers every AttemptGuestStart.
type world struct {
	rand          *rand.Rand
	now           ha.Time
	planner       *RecoveryPlanner
	peer          PeerNodeStateReport
	guests        []*GuestStateReport
	pendingStarts map[ha.GuestID]*AttemptGuestStart // unanswered starts
	resumed       map[ha.GuestID]uint64             // epoch of the last resume attempt
	ordered       map[ha.GuestID]bool
	switchedOver  map[ha.GuestID]bool // the peer was up at the takeover
	failingBack   ha.GuestID
	verbose       bool // record a trace
	trace         strings.Builder
	violation     string
}

var names = []string{"a", "b", "c", "d", "e"}

func newWorld(seed uint64, verbose bool) *world {
	w := &world{
		verbose:       verbose,
		rand:          rand.New(rand.NewPCG(seed, 1)),
		now:           ha.Time(time.Hour),
		planner:       NewRecoveryPlanner("here", DefaultRecoveryTiming()),
		peer:          PeerNodeStateReport{Name: "there", Up: true},
		pendingStarts: map[ha.GuestID]*AttemptGuestStart{},
		resumed:       map[ha.GuestID]uint64{},
		ordered:       map[ha.GuestID]bool{},
		switchedOver:  map[ha.GuestID]bool{},
	}
	for _, name := range names {
		g := &GuestStateReport{ID: ha.GuestID(name), Name: name, Run: true, Epoch: 1, Covered: true, Home: []string{"here", "there", ""}[w.rand.IntN(3)]}
		g.Policy = policy(func(p *RecoveryPolicy) {
			p.Action = []FailoverStartMethod{Resume, Resume, Restart, LeaveStopped}[w.rand.IntN(4)]
			p.Priority = w.rand.IntN(3)
			if w.rand.IntN(2) == 0 {
				p.After = []string{names[w.rand.IntN(len(names))], "ghost"} // may form cycles
			}
			if w.rand.IntN(2) == 0 {
				p.Failback = FailbackWhenSynced
			}
		})
		w.guests = append(w.guests, g)
		w.feed(*g)
	}
	w.feed(w.peer)
	return w
}

func (w *world) feed(ev Event) {
	w.record("<-", ev)
	for _, action := range w.planner.Step(w.now, ev) {
		w.record("   ->", action)
		if why := w.check(action); why != "" && w.violation == "" {
			w.violation = fmt.Sprintf("%T%+v: %s", action, action, why)
		}
	}
}

func (w *world) record(arrow string, what any) {
	if w.verbose {
		fmt.Fprintf(&w.trace, "%8.1f %s %T%+v\n", float64(w.now)/1e9, arrow, what, what)
	}
}

func (w *world) find(id ha.GuestID) *GuestStateReport {
	for _, g := range w.guests {
		if g.ID == id {
			return g
		}
	}
	return nil
}

func (w *world) check(action Action) string {
	switch a := action.(type) {
	case PersistStartAbandonedReason:
		w.find(a.ID).GaveUp = a.Reason
	case AttemptGuestStart:
		return w.checkStart(a)
	case StartFailback:
		g := w.find(a.ID)
		switch {
		case w.failingBack != "":
			return "another failback is in progress"
		case !g.Mine || !g.Running || !g.Synced || g.Home != a.To || a.To != w.peer.Name || !w.peer.Up || w.peer.Maintenance ||
			g.Policy.Failback != FailbackWhenSynced:
			return "the guest is not eligible for failback"
		}
		w.failingBack = a.ID
	}
	return ""
}

func (w *world) checkStart(a AttemptGuestStart) string {
	g := w.find(a.ID)
	if old := w.pendingStarts[a.ID]; old != nil && old.Epoch == a.Epoch {
		return "a start is already pending in this epoch"
	}
	w.pendingStarts[a.ID] = &a
	switch {
	case !g.Mine || !g.Run || g.Running || g.Looking || a.Epoch != g.Epoch:
		return "the guest must not be started"
	case g.Taking && !w.switchedOver[a.ID] && g.Policy.Action == LeaveStopped && !w.ordered[a.ID] && w.resumed[a.ID] != g.Epoch:
		return "the guest's recovery action is leave"
	case g.GaveUp != "" && !w.ordered[a.ID]:
		return "the guest's start attempts are exhausted"
	case a.Method == Resume && (!g.Taking || !g.Resumable || w.resumed[a.ID] == g.Epoch || g.Policy.Action == Restart && !w.switchedOver[a.ID]):
		return "there is no checkpoint to resume from"
	}
	if a.Method == Resume {
		w.resumed[a.ID] = g.Epoch
	}
	return ""
}

// act performs one random event.
func (w *world) act() {
	w.now += ha.Time(w.rand.Int64N(int64(20 * time.Second)))
	g := w.guests[w.rand.IntN(len(w.guests))]
	switch w.rand.IntN(10) {
	case 0, 1, 2:
		w.answer(g, w.rand.IntN(3) > 0)
	case 3:
		w.peer.Up = !w.peer.Up
		w.peer.Maintenance = w.rand.IntN(4) == 0
		w.feed(w.peer)
	case 4, 5:
		w.changeOwner(g, !g.Mine)
	case 6:
		if g.Mine && !g.Run {
			w.ordered[g.ID] = true
			w.feed(UserRequestedStart{ID: g.ID})
		}
		g.Run = !g.Run
		w.feed(*g)
	case 7:
		if g.Mine {
			w.ordered[g.ID] = true
			w.feed(UserRequestedStart{ID: g.ID})
		}
	case 8:
		if g.Running {
			g.Synced = !g.Synced
			w.feed(*g)
		}
	case 9:
		w.crash(g)
	}
	w.feed(Tick{})
}

// answer reports the result of an outstanding start attempt.
func (w *world) answer(g *GuestStateReport, succeed bool) {
	s := w.pendingStarts[g.ID]
	if s == nil || s.Epoch != g.Epoch || !g.Mine {
		return
	}
	delete(w.pendingStarts, g.ID)
	g.Taking = false
	switch {
	case !g.Run:
		w.feed(GuestExited{ID: g.ID})
	case succeed:
		g.Running = true
		w.ordered[g.ID] = false
	default:
		w.feed(StartFailed{ID: g.ID, Method: s.Method, Reason: "simulated start failure"})
	}
	w.feed(*g)
}

// changeOwner makes this node gain or lose ownership of a guest.
func (w *world) changeOwner(g *GuestStateReport, mine bool) {
	g.Epoch++
	g.Mine, g.Taking, g.Resumable, g.Running, g.Synced, g.GaveUp = mine, mine, mine && w.rand.IntN(3) > 0, false, false, ""
	delete(w.pendingStarts, g.ID)
	w.ordered[g.ID], w.switchedOver[g.ID] = false, w.peer.Up
	w.feed(*g)
	if w.failingBack == g.ID {
		w.failingBack = ""
		w.feed(FailbackDone{ID: g.ID, Err: []string{"", "simulated failback failure"}[w.rand.IntN(2)]})
	}
}

// crash crashes a running guest.
func (w *world) crash(g *GuestStateReport) {
	if !g.Running {
		return
	}
	g.Running, g.Synced = false, false
	w.feed(*g)
	if w.rand.IntN(2) == 0 {
		w.feed(StartFailed{ID: g.ID, Method: Restart, Reason: "it panicked"})
	} else {
		w.feed(GuestExited{ID: g.ID})
	}
}

// heal ends all faults: this node takes over every guest, and every start succeeds.
func (w *world) heal() {
	for _, g := range w.guests {
		if !g.Mine {
			w.changeOwner(g, true)
		}
	}
	for range 40 {
		w.now += ha.Time(time.Minute)
		w.feed(Tick{})
		for _, g := range w.guests {
			w.answer(g, true)
		}
	}
	for _, g := range w.guests {
		if state := w.planner.RecoveryStatus(g.ID); g.Run && !g.Running && state.Phase != PhaseLeftStopped && state.Phase != PhaseFailed && w.violation == "" {
			w.violation = fmt.Sprintf("%s never runs: %+v", g.ID, state)
		}
	}
}
