package ha

// guest is the state that a voter (a node or the witness) keeps for one guest. It contains a
// pointer, nodeRoles, so copy guests with copyGuests rather than by assignment.
type guest struct {
	rec       GuestRecord
	persisted bool // rec is believed to be on disk; valid only between calls of Step

	// lastGranted is when this node or witness last renewed the owner's lease. The time is not
	// stored on disk. After a restart it is set to the start time, so that a failover also waits
	// for any lease granted before the restart.
	lastGranted Time

	lastVerdict LeaseVerdict

	// nodeRoles is nil on a witness, which may vote on thousands of guests.
	*nodeRoles
}

// nodeRoles is the per-guest state that only a node has, as owner or as standby.
type nodeRoles struct {
	hold ownerState
	cand candidacy

	// witnessRecord is from the witness's last answer to a pre-vote. It affects only the status.
	witnessRecord recordSummary
}

// recordSummary says whether a version of a GuestRecord has an outdated replica.
type recordSummary struct {
	epoch, rev uint64
	outdated   bool
}

// copyGuests returns a deep copy of src that reuses dst's memory. It overwrites every nodeRoles
// struct that dst points to, up to dst's capacity, so none of them may be in use elsewhere.
func copyGuests(dst, src []guest) []guest {
	spare := dst[:cap(dst)]
	dst = dst[:0]
	for i, g := range src {
		if roles := g.nodeRoles; roles != nil {
			g.nodeRoles = &nodeRoles{}
			if i < len(spare) && spare[i].nodeRoles != nil {
				g.nodeRoles = spare[i].nodeRoles
			}
			*g.nodeRoles = *roles
		}
		dst = append(dst, g)
	}
	return dst
}

// ownerState is what a node tracks for a guest that it owns: the leases that it holds, and which
// revision of the guest's record the peer and the witness have stored.
type ownerState struct {
	peerDeadline    Time   // end of the lease granted by the peer
	witnessDeadline Time   // end of the lease granted by the witness
	witnessID       NodeID // the witness that witnessDeadline and witnessRev refer to
	peerRev         uint64 // highest revision the peer has stored
	fenceRev        uint64 // the record's revision when the current fence operation began
	removalBoot     uint64 // with removalSeq, identifies the last heartbeat that the peer sent before it knew of the guest's removal
	removalSeq      uint64
	peerOffRev      uint64 // the record's revision when the peer was fenced; after booting, the peer cannot take over without learning it
	witnessRev      uint64 // highest revision the witness has stored
	deadline        Time   // last deadline passed to the guard
	renewedAt       Time   // when the guard was last given a deadline
	quietUntil      Time   // the guest must not run before this time, because the former owner's leases may still be valid
	since           Time   // when this node gained or lost ownership during this run of the agent
	leaseRev        uint64 // the revision of the guest's record that set the current lease length
	leaseLength     Time   // length of the last acknowledged lease
	arm             uint64 // ID of the pending request that the guard begin to enforce a lease (RenewLease.Arm), or 0
	armFor          NodeID // the tiebreaker that the guest gets once the guard confirms that it enforces a lease
	armSent         bool
	confirmed       bool   // the peer did not take the guest over while this node was down; required to run without a lease
	takeOverSent    bool   // TakeOver was emitted since the agent started
	awaitDetach     bool   // replication waits for permission to continue without the replica
	awaitAttach     bool   // replication waits until the peer has recorded that its replica is in sync
	isUnattached    bool   // the seat began in sync, and replication has not reported on it yet
	replicaRequest  uint64 // from the last ReplicaState
	settledRev      uint64
	stopRev         uint64 // the revision that last cleared Run; it affects only the status
	switchoverSeq   uint64 // Seq of the first heartbeat that announced a switchover

	gateClosed  bool // the agent's last OutputGated was true, and has not lapsed
	ungated     bool // no fast failover can succeed, because the peer or the witness has stored a revision without Gated
	awaitOpen   bool // the agent waits for OutputMayOpen
	openRequest uint64
	fast        bool // this node has got the guest by a fast failover
	wasInSync   bool // see TakeOver.HasAllWrites
}

// candidacy is the standby's state for a guest: its replica and any failover in progress.
type candidacy struct {
	ready    bool
	epoch    uint64
	sequence uint64

	firstAskSeq     uint64 // message number of the first query to the witness about this failover, or 0
	askedAt         Time
	askedFast       bool   // the last query was about a fast failover
	claimID         uint64 // ID of the unanswered request to the witness for ownership, or 0
	witnessBoot     uint64
	claimSentAt     Time // when the claim was last sent
	awaitFence      bool // the owner is being fenced, so its lease renewals are refused
	force           bool
	acceptOutdated  bool   // the operator's Promote request accepts losing writes
	onDemand        bool   // a TakeOverStopped request is pending
	promoteID       uint64 // ID of the Promote or TakeOverStopped request to answer
	promoteDeadline Time

	// These fields affect only explanations.
	refusal          LeaseVerdict // the witness's last answer to a query
	isRefusedForGood bool         // that answer stands until the owner returns
}

// hasRequest reports whether a request waits for the outcome of the failover.
func (c *candidacy) hasRequest() bool { return c.force || c.onDemand }

// reset returns c without any failover in progress. Only the replica's state is kept.
func (c candidacy) reset() candidacy {
	return candidacy{ready: c.ready, epoch: c.epoch, sequence: c.sequence}
}
