package ha

// LeaseCoreStatus is a snapshot of a node's lease state machine, for display. All instants are
// local CLOCK_BOOTTIME.
type LeaseCoreStatus struct {
	Self            NodeID
	AgentStartCount uint64
	Now             Time
	Cluster         ClusterConfig
	PeerLastSeen    Time // 0 if not seen since the agent started
	WitnessLastSeen Time // 0 if not seen since the agent started
	StorageOK       bool // the record store works
	Lease           Time // configured lease length
	FailureTimeout  Time // a node unreachable for longer holds no valid lease
	Guests          []GuestStatus
	Alarms          []AlarmStatus
}

// GuestStatus is what this node knows about one guest's ownership, lease and replica.
type GuestStatus struct {
	GuestRecord
	Deadline           Time // on the owner: until when the guest may run, or 0
	LastGranted        Time // on the standby: when it last acknowledged a lease, or 0
	ReplicaResumable   bool // on the standby: the replica could be resumed
	CheckpointSequence uint64
	Verdict            LeaseVerdict // the latest decision about the guest, or why none was taken
	// FastFailoverObstacle says why the guest would not fail over fast if its owner died now. It is empty if it would.
	FastFailoverObstacle string
}

// AlarmStatus identifies a raised alarm.
type AlarmStatus struct {
	Kind  AlarmKind
	Guest GuestID
}

// Status returns the core's state, with the guests sorted by ID.
func (c *LeaseCore) Status() LeaseCoreStatus { return c.status(c.guests) }

// StatusForGuest is like Status but includes only the guest id, if the core knows it.
func (c *LeaseCore) StatusForGuest(id GuestID) LeaseCoreStatus {
	if i, ok := c.index(id); ok {
		return c.status(c.guests[i : i+1])
	}
	return c.status(nil)
}

func (c *LeaseCore) status(guests []guest) LeaseCoreStatus {
	s := LeaseCoreStatus{
		Self:            c.self,
		AgentStartCount: c.boot,
		Now:             c.now,
		Cluster:         c.cluster,
		StorageOK:       !c.storeFailed,
		Lease:           c.timers.lease,
		FailureTimeout:  c.timers.failureTimeout,
		PeerLastSeen:    c.lastSeenAt(c.peer()),
		WitnessLastSeen: c.lastSeenAt(c.cluster.witness()),
	}
	for i := range guests {
		g := &guests[i]
		gs := GuestStatus{
			GuestRecord: g.rec, Deadline: c.deadline(g), ReplicaResumable: g.cand.ready,
			CheckpointSequence: g.cand.sequence, Verdict: g.lastVerdict, FastFailoverObstacle: c.fastFailoverObstacle(g),
		}
		gs.Outdated = gs.Outdated || g.hold.isUnattached // promise no failover before the new standby has confirmed its replica
		if g.lastGranted != c.start {
			gs.LastGranted = g.lastGranted
		}
		s.Guests = append(s.Guests, gs)
	}
	for _, a := range c.alarms {
		s.Alarms = append(s.Alarms, AlarmStatus{Kind: a.kind, Guest: a.guest})
	}
	return s
}

func (c *LeaseCore) lastSeenAt(id NodeID) Time {
	if k := c.contact(id); id != "" && k.boot != 0 {
		return k.lastSeen
	}
	return 0
}

// GuestCount returns the number of guests that the witness has records for.
func (w *Witness) GuestCount() int { return len(w.guests) }

// HasGuest reports whether the witness has a record for the guest.
func (w *Witness) HasGuest(id GuestID) bool { return w.find(id) != nil }

// GuestCount returns the number of guests that the core has records for, including removed ones.
func (c *LeaseCore) GuestCount() int { return len(c.guests) }

// Guests returns the IDs of the guests that the witness has records for.
func (w *Witness) Guests() (ids []GuestID) {
	for i := range w.guests {
		ids = append(ids, w.guests[i].rec.Guest)
	}
	return ids
}

// VoterLossOutcome is what happens to a guest when the peer or the witness becomes unreachable.
type VoterLossOutcome string

// The possible outcomes for a guest.
const (
	KeepsRunning VoterLossOutcome = "goes-on"
	Halts        VoterLossOutcome = "halts" // the guest's lease expires
	FailsOver    VoterLossOutcome = "taken-over"
	StaysDown    VoterLossOutcome = "stays-down"
)

// VoterLossPrediction is the expected outcome for one guest, with the reason.
type VoterLossPrediction struct {
	Guest   GuestID
	Outcome VoterLossOutcome
	Reason  string
}

// PredictVoterLoss returns what would happen to each guest if the peer (peerLost is true) or the
// witness (peerLost is false) became unreachable now. It covers this node's guests and, if the peer
// is lost, the peer's guests, but no stopped guests. It does not modify c.
func PredictVoterLoss(c *LeaseCore, peerLost bool) (predictions []VoterLossPrediction) {
	c = c.Clone()
	for i := range c.guests {
		g := &c.guests[i]
		if own := g.rec.Owner == c.self; g.rec.Run && !g.rec.Gone && (own || peerLost) {
			outcome, reason := predictFailover(c, g)
			if own {
				outcome, reason = predictOwned(c, g, peerLost)
			}
			predictions = append(predictions, VoterLossPrediction{g.rec.Guest, outcome, reason})
		}
	}
	return predictions
}

func predictOwned(c *LeaseCore, g *guest, peerLost bool) (VoterLossOutcome, string) {
	remaining := c.peer()
	if peerLost {
		remaining = c.cluster.witness()
	}
	switch {
	case c.needsNoLease(g):
		return KeepsRunning, "it needs no lease"
	case remaining != "" && c.isReachable(remaining) && (!peerLost || c.leaseArbiter(g) != c.peer()):
		return KeepsRunning, string(remaining) + " confirms its lease"
	}
	return Halts, "no voter would be left to confirm its lease"
}

func predictFailover(c *LeaseCore, g *guest) (VoterLossOutcome, string) {
	arbiter := c.cluster.arbiter(g.rec.Owner)
	verdict, reason := c.recordBlocker(g, arbiter)
	if arbiter == "" {
		verdict, reason = c.failoverBlocker(g)
	}
	switch {
	case verdict != "":
		return StaysDown, reason()
	case arbiter == FencingTiebreakerID:
		return FailsOver, "if its fencing device still answers and confirms that the host is off"
	case arbiter == c.self:
		return FailsOver, "its lease from " + string(c.self) + " would expire"
	case !c.isReachable(arbiter):
		return StaysDown, "the third vote, " + string(arbiter) + ", is unreachable"
	}
	return FailsOver, string(c.self) + " and " + string(arbiter) + " would vote for it"
}
