package ha

import "fmt"

// LeaseCoreSetup is the initial state of a LeaseCore. Boot is the incarnation number, which counts
// the starts of the agent: it must be higher than at every earlier start, and stored before it is
// used. Start is the local time at startup. Cluster and Records are the persisted state.
type LeaseCoreSetup struct {
	Self            NodeID
	AgentStartCount uint64
	Timing          LeaseTiming
	Start           Time
	Cluster         ClusterConfig
	Records         []GuestRecord
}

// LeaseCore is the lease state machine of one node. It holds the leases of the guests that the node
// owns. For the peer's guests it grants leases and is the failover candidate. It is not safe for
// concurrent use.
type LeaseCore struct {
	voter
	cluster       ClusterConfig
	storedCluster ClusterConfig
	clusterStored bool // the store is known to hold storedCluster

	seq           uint64
	lastClaimID   uint64 // ID of the most recent OwnershipClaim
	lastArm       uint64 // last ID used to match a RenewLease action with its GuardEnforcesLease answer
	heartbeatAt   Time
	witnessBeatAt Time // when the witnesses were last sent a heartbeat
	sendNow       bool
	sent          []sentMessage
	contacts      []contact // sorted by ID
	peerUp        bool
	peerBeatAt    Time // when the peer's last heartbeat arrived
	peerWithholds bool // that heartbeat had Withholds
	lastTick      Time
	configuredAt  Time // last configuration change, or startup
	timers        timers
	retry         []Event
	alarms        []alarmKey // raised alarms, sorted
	peerSawBoot   bool       // the peer has sent a heartbeat addressed to this run of the agent
	fence         fenceState

	silentUntil     Time // until when the last PeerKernelSilent counts
	fastPausedUntil Time // end of the pause after a false alarm

	event Event // the event being handled
	undo  *LeaseCore
}

// NewLeaseCore returns a node's state machine, which holds no leases yet.
func NewLeaseCore(setup LeaseCoreSetup) (*LeaseCore, error) {
	if setup.Self == "" || setup.AgentStartCount == 0 {
		return nil, fmt.Errorf("ha core: a node name and an incarnation number are required")
	}
	if err := setup.Timing.validate(); err != nil {
		return nil, err
	}
	if setup.Cluster.Nodes == [2]NodeID{} {
		setup.Cluster.Nodes[0], setup.Cluster.Mode = setup.Self, ModeNone
	}
	if !setup.Cluster.has(setup.Self) {
		return nil, fmt.Errorf("ha core: %s is not a node of its own cluster %v", setup.Self, setup.Cluster.Nodes)
	}
	c := &LeaseCore{
		voter:         newVoter(setup.Self, setup.AgentStartCount, setup.Timing, setup.Start, setup.Records),
		cluster:       setup.Cluster,
		storedCluster: setup.Cluster,
		clusterStored: true,
		heartbeatAt:   setup.Start - Time(setup.Timing.Heartbeat),
		witnessBeatAt: setup.Start - Time(MaxLease),
		peerBeatAt:    setup.Start,
		lastTick:      setup.Start,
		configuredAt:  setup.Start,
		sendNow:       true,
	}
	c.isNode = true
	c.timers = c.timersFor(c.cluster)
	for i := range c.guests {
		c.guests[i].nodeRoles = &nodeRoles{}
		// If the agent restarted in the middle of a takeover, a lease that it granted to the former
		// owner may still be valid. Do not run the guest until such a lease has expired.
		g := &c.guests[i]
		if g.rec.Owner == c.self && g.rec.Taking {
			g.hold.quietUntil = c.start + c.windowOf(&g.rec)
		}
		if g.rec.Owner == c.self && !g.rec.Run && !g.rec.Alone { // no other voter may have stored the stop
			g.hold.stopRev = g.rec.Rev
		}
	}
	return c, nil
}

// Step handles one event that happened at local time now and returns the actions to execute.
func (c *LeaseCore) Step(now Time, event Event) []Action {
	if failed, ok := event.(PersistFailed); ok {
		return c.rollBack(failed)
	}
	c.event = event
	c.saveUndo()
	c.timers = c.timersFor(c.cluster)
	c.advanceClock(now, event)
	if c.didPersist && c.storeFailed {
		c.storeFailed = false
		c.setAlarm(AlarmStorage, "", false, "")
	}
	replay := c.retry // events whose result could not be stored; handle them before the new event to keep replication events in order
	c.retry = nil
	for _, e := range replay {
		c.handle(e)
	}
	for _, e := range eventsIn(event) {
		c.handle(e)
	}
	c.reconcile()
	var durable []Action
	if !c.clusterStored || c.storedCluster != c.cluster {
		durable = append(durable, PersistCluster{Cluster: c.cluster})
		c.storedCluster, c.clusterStored = c.cluster, true
	}
	return c.flush(&c.undo.voter, durable)
}

func (c *LeaseCore) handle(ev Event) {
	switch e := ev.(type) {
	case Received:
		c.onMessage(e.Message)
	case PeerLink:
		c.sendNow = c.sendNow || (e.Up && !c.peerUp)
		c.peerUp = e.Up
	case WitnessLink:
		c.sendNow = c.sendNow || e.Up
	case AddGuest:
		c.addGuest(e)
	case RemoveGuest:
		c.removeGuest(e)
	case SetRun:
		c.setRun(e)
	case SetLevel:
		c.setLevel(e)
	case SetCluster:
		c.setCluster(e)
	case ReplicaState:
		c.onReplicaState(e)
	case OutputGated:
		c.onOutputGated(e)
	case PeerKernelSilent:
		c.onKernelSilent(e)
	case StandbyReplicaReport:
		c.onCandidateState(e)
	case GuardEnforcesLease:
		c.onArmed(e)
	case TakeOverCompleted:
		c.onTakenOver(e)
	case Fenced:
		c.onFenced(e)
	case Promote:
		c.promote(e)
	case TakeOverStopped:
		c.takeOverStopped(e)
	case QueryStopped:
		c.queryStopped(e)
	case Switchover:
		c.switchOver(e)
	case Cede:
		c.cede(e)
	case EndCededSeat:
		c.endCededSeat(e)
	case AddSuccessor:
		c.addSuccessor(e)
	}
}

// reconcile advances every guest after an event, then sends a heartbeat if one is due and updates
// the alarms.
func (c *LeaseCore) reconcile() {
	for i := range c.guests {
		g := &c.guests[i]
		if g.rec.Owner != c.self {
			c.stepStandby(g)
		}
		if g.rec.Owner == c.self {
			c.stepOwner(g)
		}
	}
	c.fencePreemptively()
	c.purgeTombstones()
	if c.sendNow || c.now-c.heartbeatAt >= c.timers.heartbeat {
		c.sendHeartbeat()
	}
	c.updateAlarms()
}

// advanceClock sets the state machine's time to now, unless now is earlier. It raises an alarm if
// the clock went back or a tick came late.
func (c *LeaseCore) advanceClock(now Time, ev Event) {
	if now < c.now {
		c.setAlarmLazy(AlarmClock, "", true, func() string { return fmt.Sprintf("the clock went back by %s", formatAge(c.now, now)) })
		return
	}
	c.now = now
	if _, tick := ev.(Tick); !tick {
		return
	}
	late := now - c.lastTick
	c.setAlarmLazy(AlarmClock, "", late > min(c.timers.lease, Time(c.timing.Lease))/2, func() string {
		return fmt.Sprintf("the agent did not run for %s", formatAge(now, now-late))
	})
	c.lastTick = now
}

func (c *LeaseCore) peer() NodeID { return c.cluster.peerOf(c.self) }

func (c *LeaseCore) onMessage(m Message) {
	from := m.Sender()
	if from == "" || (from != c.peer() && !c.witnessInUse(from)) {
		return
	}
	switch m := m.(type) {
	case Heartbeat:
		if from == c.peer() {
			c.onHeartbeat(m)
		}
	case Ack:
		k := c.markSeen(from, m.FromBoot)
		k.fastFailover = m.FastFailover
		if m.Boot == c.boot || c.mutant.has(mutantAckOfOtherBoot) {
			c.onAck(m)
		}
	case FailoverPreVoteReply:
		c.markSeen(from, m.FromBoot)
		if m.Boot == c.boot {
			c.onAskReply(m)
		}
	case OwnershipClaimReply:
		c.markSeen(from, m.FromBoot)
		if m.Boot == c.boot {
			c.onClaimReply(m)
		}
	}
}

// onHeartbeat handles a heartbeat from the peer and acknowledges its leases.
func (c *LeaseCore) onHeartbeat(m Heartbeat) {
	c.markSeen(m.From, m.Boot)
	if !c.acceptSeq(m.From, m.Boot, m.Seq) {
		return
	}
	c.peerBeatAt, c.peerWithholds = c.now, m.Withholds
	c.peerSawBoot = c.peerSawBoot || m.To == c.boot
	c.fence.peerSeen = true
	if m.Cluster.newerThan(c.cluster) && c.clusterRefusal(m.Cluster) == "" {
		c.applyCluster(m.Cluster)
	}
	for _, r := range m.Handovers {
		c.acceptSwitchover(m.From, r, m.To == c.boot)
	}
	ack := c.acknowledge(m)
	c.applyHeartbeatChanges()
	ack.FastFailover, ack.KeepsSourceInSync = !c.isFastFailoverPaused(), true
	for _, r := range m.Renewals {
		if r.Gone {
			ack.Beat = c.seq
		}
	}
	c.emit(Send{To: m.From, Message: ack})
}

// sendHeartbeat sends a heartbeat to the peer. It sends the same heartbeat to the witnesses, unless
// canSkipWitness finds that unnecessary.
func (c *LeaseCore) sendHeartbeat() {
	to := c.voters()
	if c.canSkipWitness() {
		to = to[:1]
	} else {
		c.witnessBeatAt = c.now
	}
	c.heartbeatAt, c.sendNow = c.now, false
	if len(to) == 0 {
		return
	}
	hb := Heartbeat{From: c.self, Boot: c.boot, Seq: c.nextSeq(), Cluster: c.cluster}
	if peer := c.peer(); peer != "" {
		hb.To = c.contact(peer).boot
	}
	for i := range c.guests {
		r := c.guests[i].rec
		if r.Owner == c.self {
			hb.Renewals = append(hb.Renewals, r.shared())
		}
		if r.Handed {
			if h := &c.guests[i].hold; h.switchoverSeq == 0 {
				h.switchoverSeq = hb.Seq
			}
			hb.Handovers = append(hb.Handovers, r.shared())
		}
	}
	for _, id := range to {
		c.emit(Send{To: id, Message: hb})
	}
}

func (c *LeaseCore) reply(id uint64, code ReplyCode, text string) {
	if id != 0 {
		c.emit(Reply{ID: id, Code: code, Text: text})
	}
}
