package guest

import (
	"context"
	"fmt"
	"reflect"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/hostnet"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/vm/guard"
)

// StartPlanner drives the scheduler that orders guest starts. One goroutine steps the scheduler and
// executes its actions. Any goroutine may submit events. They are processed in order, and
// submitting never blocks.
type StartPlanner struct {
	// These fields must be set before Run.
	Guests  *Manager
	Core    *lease.Driver
	Peers   *cluster.Peers
	Journal *events.Journal
	Alarms  *events.Alarms
	Uplinks *hostnet.UplinkMonitor

	scheduler *scheduler.RecoveryPlanner

	mu     sync.Mutex
	queue  []scheduler.Event
	states map[ha.GuestID]scheduler.RecoveryStatus
	wake   chan struct{} // capacity 1

	// These fields belong to the Run goroutine.
	peers        map[string]scheduler.PeerNodeStateReport
	staleInfoSeq map[string]uint64 // a node's status reports up to this number predate its last outage and are stale
	health       scheduler.LocalNodeAlarmReport
	running      map[string]bool
	failbacks    sync.WaitGroup
}

// peerDownTimeout is how long the peer may be silent before the planner considers it down. The peer
// is silent for longer than this before a failover, but not during a planned switchover.
const peerDownTimeout = time.Second

// plannerTickInterval is how often the planner samples the time, the peer and the alarms.
const plannerTickInterval = 100 * time.Millisecond

// NewStartPlanner returns the start planner of the named node.
func NewStartPlanner(nodeName string) *StartPlanner {
	return &StartPlanner{
		scheduler: scheduler.NewRecoveryPlanner(nodeName, scheduler.DefaultRecoveryTiming()),
		states:    map[ha.GuestID]scheduler.RecoveryStatus{}, wake: make(chan struct{}, 1), running: map[string]bool{},
		peers: map[string]scheduler.PeerNodeStateReport{}, staleInfoSeq: map[string]uint64{},
	}
}

func (p *StartPlanner) Submit(event scheduler.Event) {
	p.mu.Lock()
	p.queue = append(p.queue, event)
	p.mu.Unlock()
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

// GuestRecoveryStatus returns the planner's state for a guest.
func (p *StartPlanner) GuestRecoveryStatus(uuid string) scheduler.RecoveryStatus {
	p.mu.Lock()
	defer p.mu.Unlock()
	if s, ok := p.states[ha.GuestID(uuid)]; ok {
		return s
	}
	return scheduler.RecoveryStatus{Phase: scheduler.PhaseIdle}
}

// Run steps the planner until ctx is done.
func (p *StartPlanner) Run(ctx context.Context) {
	defer p.failbacks.Wait()
	ticker := time.NewTicker(plannerTickInterval)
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

func (p *StartPlanner) step(ctx context.Context, event scheduler.Event) {
	if g, ok := event.(scheduler.GuestStateReport); ok && p.running[string(g.ID)] != g.Running {
		p.running[string(g.ID)] = g.Running
		p.Peers.TriggerSync() // guests on the peer may depend on this guest
	}
	for _, action := range p.scheduler.Step(ha.Time(guard.BoottimeNS()), event) {
		p.execute(ctx, action)
	}
}

// publish copies the scheduler's state of each guest to where GuestRecoveryStatus reads it.
func (p *StartPlanner) publish() {
	states := map[ha.GuestID]scheduler.RecoveryStatus{}
	for _, g := range p.Guests.ListInvolved() {
		states[ha.GuestID(g.ID)] = p.scheduler.RecoveryStatus(ha.GuestID(g.ID))
	}
	p.mu.Lock()
	p.states = states
	p.mu.Unlock()
}

func (p *StartPlanner) execute(ctx context.Context, action scheduler.Action) {
	switch a := action.(type) {
	case scheduler.AttemptGuestStart:
		if g := p.Guests.Get(string(a.ID)); g != nil {
			g.PermitStart(a)
		}
	case scheduler.PersistStartAbandonedReason:
		if g := p.Guests.Get(string(a.ID)); g != nil {
			if err := g.UpdateLocalState(func(p *records.LocalState) { p.GaveUp = a.Reason }); err != nil {
				g.Log.Error("cannot store whether vmctl gave up on starting the guest", "error", err)
			}
		}
	case scheduler.StartFailback:
		p.failbacks.Go(func() { p.failBack(ctx, a) })
	case scheduler.Alarm:
		p.Alarms.RaiseOrClear(string(a.Kind), p.Guests.NameOf(a.ID), a.On, a.Text)
	case scheduler.RecoveryExplanation:
		p.Journal.Record(severityOf(a.Kind), string(a.Kind), p.Guests.NameOf(a.ID), a.Text)
	}
}

func severityOf(kind scheduler.AlarmOrExplanationKind) string {
	switch kind {
	case scheduler.KindResumeFailed:
		return events.Alarm
	case scheduler.KindStartedWithoutDependency, scheduler.KindRecoveryRetry, scheduler.KindFailbackFailed:
		return events.Warning
	}
	return events.Info
}

func (p *StartPlanner) failBack(ctx context.Context, a scheduler.StartFailback) {
	done := scheduler.FailbackDone{ID: a.ID}
	if g := p.Guests.Get(string(a.ID)); g == nil {
		done.Err = "it was removed"
	} else if err := g.SwitchOver(ctx); err != nil {
		done.Err = err.Error()
	}
	p.Submit(done)
}

// observe queues events for changes of the peer and of the alarms.
func (p *StartPlanner) observe(ctx context.Context) {
	var changes []scheduler.Event
	for _, node := range p.Peers.Names() {
		if peer := p.observePeer(ctx, node); !reflect.DeepEqual(peer, p.peers[node]) {
			p.peers[node] = peer
			changes = append(changes, peer)
		}
	}
	for node := range p.peers {
		if !p.Peers.IsMember(node) {
			delete(p.peers, node)
			changes = append(changes, scheduler.PeerNodeStateReport{Name: node, Removed: true})
		}
	}
	uplinks, _ := p.Uplinks.States()
	nodeAlarm, guestAlarms := p.Alarms.MigrationBlockers()
	if health := (scheduler.LocalNodeAlarmReport{Alarm: nodeAlarm}); health != p.health {
		p.health = health
		changes = append(changes, health)
		p.Peers.TriggerSync()
	}
	for _, g := range p.Guests.ListInvolved() {
		text, partner := guestAlarms[g.Name()], p.Peers.PartnerOf(g.ID)
		info := p.Peers.Info(partner)
		if bridge := scheduler.WorseOnPeer(g.Spec().Bridges(), uplinks, info.Uplinks); bridge != "" && text == "" {
			text = fmt.Sprintf("on node %s, %s", partner, hostnet.UplinkText(bridge, info.Uplinks[bridge]))
		}
		if g.State().AlarmText() != text {
			g.SetAlarmText(text)
		}
	}
	// Put these events at the front of the queue. A failover may already be queued, and the
	// scheduler must first learn of its cause, which is that the peer is down.
	p.mu.Lock()
	p.queue = append(changes, p.queue...)
	p.mu.Unlock()
}

func (p *StartPlanner) observePeer(ctx context.Context, node string) scheduler.PeerNodeStateReport {
	info, seq := p.Peers.Syncer.PeerInfo(node)
	peer := scheduler.PeerNodeStateReport{Name: node, Maintenance: info.Maintenance, Alarm: info.Alarm}
	peer.Up = time.Since(p.Peers.LastSeen(node)) < peerDownTimeout
	if !peer.Up {
		p.staleInfoSeq[node] = seq
	}
	if seq > p.staleInfoSeq[node] {
		peer.Running = p.runningOnPeer(info)
	}
	return peer
}

// runningOnPeer returns the guests that run on the peer. An older agent does not report them, so
// the guests that should run there are assumed to be running.
func (p *StartPlanner) runningOnPeer(info cluster.NodeInfo) (list []ha.GuestID) {
	for _, id := range info.Running {
		list = append(list, ha.GuestID(id))
	}
	if info.Memory != 0 {
		return list
	}
	for _, g := range p.Guests.List() {
		if !g.IsOwner() && g.ShouldRun() {
			list = append(list, ha.GuestID(g.ID))
		}
	}
	return list
}
