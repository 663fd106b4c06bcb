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
	TiebreakerInForce    bool // the record names the configured tiebreaker, without which the guest cannot fail over
	// IsWantedByVoters is set on the owner while the other voters may hold a record that has a tiebreaker and wants the guest
	// to run. A stop or the end of protection clears it only when one of them has stored that.
	IsWantedByVoters bool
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
			TiebreakerInForce: g.rec.Arbiter != "" && g.rec.Arbiter == c.cluster.arbiter(g.rec.Owner),
			IsWantedByVoters:  g.rec.Bound != "" && (g.rec.Run || g.hold.stopRev > g.hold.settledRev),
		}
		gs.Outdated = gs.Outdated || g.hold.isUnattached // promise no failover before the new standby has confirmed its replica
		gs.Outdated = gs.Outdated || g.isOutdatedAtWitness()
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

// Records returns the witness's records.
func (w *Witness) Records() (records []GuestRecord) {
	for i := range w.guests {
		records = append(records, w.guests[i].rec)
	}
	return records
}
