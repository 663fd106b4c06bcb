package guest

import (
	"context"
	"reflect"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/vm/guard"
)

// StartPlanner drives the scheduler that orders guest starts. One goroutine steps the scheduler and
// executes its actions. Any goroutine may submit events. They are processed in order, and
// submitting never blocks.
type PlannerPlanner struct {
	// These fields must be set before Run.
	Guests   *All
	Core     *lease.Decider
	Members  *cluster.Members
	Exchange *cluster.Exchange
	Journal  *events.Journal
	Alarms   *events.Alarms

	decides *scheduler.Planner

	mu     sync.Mutex
	queue  []scheduler.Event
	states map[ha.GuestID]scheduler.State
	wake   chan struct{} // capacity 1

	// These fields belong to the Run goroutine.
	peer    scheduler.Peer
	learned uint64 // peer info up to this sequence number predates the peer's loss
	health  scheduler.Health
	running map[string]bool
	homing  sync.WaitGroup
}

// peerDownTimeout is how long the peer may be silent before the planner considers it down. A
// failover takes longer than this, and a switchover takes less.
const peerSilent = time.Second

// plannerTickInterval is how often the planner samples the time, the peer and the alarms.
const recoverTick = 100 * time.Millisecond

// NewStartPlanner returns the start planner of the named node.
func PlannerNew(node string) *PlannerPlanner {
	return &PlannerPlanner{
		decides: scheduler.New(node, scheduler.DefaultTiming()),
		states:  map[ha.GuestID]scheduler.State{}, wake: make(chan struct{}, 1), running: map[string]bool{},
	}
}

func (p *PlannerPlanner) Tell(event scheduler.Event) {
	p.mu.Lock()
	p.queue = append(p.queue, event)
	p.mu.Unlock()
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// State returns the planner's state for a guest.
func (p *PlannerPlanner) State(id string) scheduler.State {
	p.mu.Lock()
	defer p.mu.Unlock()
	if s, ok := p.states[ha.GuestID(id)]; ok {
		return s
	}
	return scheduler.State{Phase: scheduler.PhaseIdle}
}

// Run steps the planner until ctx is done.
func (p *PlannerPlanner) Run(ctx context.Context) {
	defer p.homing.Wait()
	ticker := time.NewTicker(recoverTick)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-p.wake:
		case <-ticker.C:
		}
		p.observe(ctx)
		p.mu.Lock()
		queue := append(p.queue, scheduler.Tick{})
		p.queue = nil
		p.mu.Unlock()
		for _, event := range queue {
			p.step(ctx, event)
		}
		p.publish()
	}
}

func (p *PlannerPlanner) step(ctx context.Context, event scheduler.Event) {
	if g, ok := event.(scheduler.Guest); ok && p.running[string(g.ID)] != g.Running {
		p.running[string(g.ID)] = g.Running
		p.Exchange.Soon() // guests on the peer may depend on this guest
	}
	for _, action := range p.decides.Step(ha.Time(guard.Now()), event) {
		p.execute(ctx, action)
	}
}

// publish makes the guests' planner states available to State.
func (p *PlannerPlanner) publish() {
	states := map[ha.GuestID]scheduler.State{}
	for _, g := range p.Guests.List() {
		states[ha.GuestID(g.ID)] = p.decides.State(ha.GuestID(g.ID))
	}
	p.mu.Lock()
	p.states = states
	p.mu.Unlock()
}

func (p *PlannerPlanner) execute(ctx context.Context, action scheduler.Action) {
	switch a := action.(type) {
	case scheduler.Start:
		if g := p.Guests.Get(string(a.ID)); g != nil {
			g.Change(func(s *state.State) {
				if s.Epoch == a.Epoch && s.Mine() {
					s.Plan = &a
				}
			})
		}
	case scheduler.Remember:
		if g := p.Guests.Get(string(a.ID)); g != nil {
			if err := g.WritePlace(func(p *records.Place) { p.GaveUp = a.GaveUp }); err != nil {
				g.Log.Error("cannot store whether vmctl gave up on starting the guest", "error", err)
			}
		}
	case scheduler.GoHome:
		p.homing.Go(func() { p.goHome(ctx, a) })
	case scheduler.Alarm:
		p.Alarms.Set(string(a.Kind), p.Guests.NameOf(a.ID), a.On, a.Text)
	case scheduler.Note:
		p.Journal.Record(severityOf(a.Word), string(a.Word), p.Guests.NameOf(a.ID), a.Text)
	}
}

func severityOf(word scheduler.Word) string {
	switch word {
	case scheduler.FellBack:
		return events.Alarm
	case scheduler.OutOfOrder, scheduler.BacksOff, scheduler.HomeFailed:
		return events.Warning
	}
	return events.Info
}

func (p *PlannerPlanner) goHome(ctx context.Context, a scheduler.GoHome) {
	done := scheduler.WentHome{ID: a.ID}
	if g := p.Guests.Get(string(a.ID)); g == nil {
		done.Err = "it was removed"
	} else if err := g.HandOver(ctx); err != nil {
		done.Err = err.Error()
	}
	p.Tell(done)
}

// observe queues events for changes of the peer and of the alarms.
func (p *PlannerPlanner) observe(ctx context.Context) {
	var core ha.Status
	if p.Core.Inspect(ctx, func(c *ha.Core) { core = c.StatusOf("") }) != nil {
		return
	}
	said, number := p.Exchange.Said()
	up := core.PeerHeard != 0 && time.Duration(core.Now-core.PeerHeard) < peerSilent
	if !up {
		p.learned = number
	}
	other, _ := p.Members.Peer()
	peer := scheduler.Peer{Name: other.Name, Up: up, Maintenance: said.Maintenance, Alarm: said.Alarm}
	if number > p.learned {
		peer.Running = p.runningThere(said)
	}
	var news []scheduler.Event
	if !reflect.DeepEqual(peer, p.peer) {
		p.peer = peer
		news = append(news, peer)
	}
	own, ofGuests := p.Alarms.Standing()
	if health := (scheduler.Health{Alarm: own}); health != p.health {
		p.health = health
		news = append(news, health)
		p.Exchange.Soon()
	}
	for _, g := range p.Guests.List() {
		if text := ofGuests[g.Name()]; g.Now().Alarm != text {
			g.Change(func(s *state.State) { s.Alarm = text })
		}
	}
	// The peer's state goes first, because a queued failover is a consequence of it.
	p.mu.Lock()
	p.queue = append(news, p.queue...)
	p.mu.Unlock()
}

// runningOnPeer returns the guests that run on the peer. An older agent does not report them, so
// the guests that should run there are assumed to be running.
func (p *PlannerPlanner) runningThere(said cluster.Info) (list []ha.GuestID) {
	for _, id := range said.Running {
		list = append(list, ha.GuestID(id))
	}
	if said.Memory != 0 {
		return list
	}
	for _, g := range p.Guests.List() {
		if !g.IsMine() && g.IsWanted() {
			list = append(list, ha.GuestID(g.ID))
		}
	}
	return list
}
