package ha

// guest is the state that a voter (a node or the witness) keeps for one guest. It contains a
// pointer, nodeRoles, so copy guests with copyGuests rather than by assignment.
type guest struct {
	rec       GuestRecord
	persisted bool // rec is believed to be on disk; valid only between calls of Step

	// lastGranted is when this voter last acknowledged a lease for the guest. Acknowledgements are
	// not stored, so after a restart lastGranted is the voter's start time. Waiting for the last
	// lease to expire thus also covers the leases granted before the restart.
	lastGranted Time

	lastVerdict LeaseVerdict

	// nodeRoles is nil on a witness, which may vote on thousands of guests.
	*nodeRoles
}

// nodeRoles is the per-guest state that only a node has, as owner or as standby.
type nodeRoles struct {
	hold ownerState
	cand candidacy
}

// copyGuests returns a deep copy of src that reuses dst's memory. It also reuses the nodeRoles
// between dst's length and its capacity, so nothing else may point to those.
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

// ownerState is the owner's state for a guest: its leases and the revisions that other voters have
// stored.
type ownerState struct {
	peerDeadline    Time   // end of the lease granted by the peer
	witnessDeadline Time   // end of the lease granted by the witness
	witnessID       NodeID // the witness that witnessDeadline and witnessRev refer to
	peerRev         uint64 // highest revision the peer has stored
	fenceRev        uint64 // the record's revision when the current fence operation began
	removalBoot     uint64 // with removalSeq, identifies the last heartbeat that the peer sent before it knew of the guest's removal
	removalSeq      uint64
	peerOffRev      uint64 // the peer was powered off after this revision, so it will learn of the revision before any failover
	witnessRev      uint64 // highest revision the witness has stored
	deadline        Time   // last deadline passed to the guard
	renewedAt       Time   // when that deadline was passed
	quietUntil      Time   // the guest must not run before this time, because the former owner's leases may still be valid
	since           Time   // when this node gained or lost ownership during this run of the agent
	leaseRev        uint64 // revision that set the current lease length
	leaseLength     Time   // length of the last acknowledged lease
	arm             uint64 // Renew.Arm while the guard is being switched from no lease to a lease; otherwise 0
	armFor          NodeID // the arbiter (tiebreaker) that the guest is bound to once Armed arrives
	armSent         bool
	confirmed       bool // the peer is known not to have promoted the guest while this node was down; matters only without a lease
	takeOverSent    bool // TakeOver was emitted since the agent started
	awaitDetach     bool // the replication engine waits for ReplicaDetached
	awaitAttach     bool // the replication engine waits for ReplicaAttached
	settledRev      uint64
	switchoverSeq   uint64 // Seq of the first heartbeat that announced a switchover
}

// candidacy is the standby's state for a guest: its replica and any failover in progress.
type candidacy struct {
	ready    bool
	epoch    uint64
	sequence uint64

	firstAskSeq     uint64 // Seq of the first Ask, or 0
	askedAt         Time
	claimID         uint64 // ID of the unanswered Claim, or 0
	witnessBoot     uint64
	claimSentAt     Time // when the claim was last sent
	awaitFence      bool // fencing is in progress; no lease or revision is acknowledged
	force           bool
	acceptOutdated  bool   // the operator's Promote request accepts losing writes
	promoteID       uint64 // ID of the Promote request to answer
	promoteDeadline Time
}

// reset returns a candidacy that retains only the state of the replica.
func (c candidacy) reset() candidacy {
	return candidacy{ready: c.ready, epoch: c.epoch, sequence: c.sequence}
}
