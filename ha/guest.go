package ha

// guest is one voter's state for one guest. All fields are plain values except nodeRoles, so use
// copyGuests to copy guests.
type guest struct {
	rec       Record
	persisted bool // between steps: the store is believed to hold rec

	// lastGranted is when this voter last acknowledged a lease for the guest. It starts at the
	// voter's own start time, because the acknowledgements of earlier incarnations are not stored.
	// One comparison therefore covers both the lease wait and the restart wait.
	lastGranted Time

	lastVerdict Verdict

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
	fenceRev        uint64 // revision when the outstanding fence operation began
	removalBoot     uint64 // with removalSeq: the peer's last heartbeat from before it knew of the removal
	removalSeq      uint64
	peerOffRev      uint64 // the peer was off after this revision, so must see it before claiming
	witnessRev      uint64 // highest revision the witness has stored
	deadline        Time   // last deadline passed to the guard
	renewedAt       Time   // when that deadline was passed
	quietUntil      Time   // no lease is used before this: the former owner's leases may be valid
	since           Time   // when this incarnation gained ownership or lost it to the peer
	leaseRev        uint64 // revision that set the current lease length
	leaseLength     Time   // length of the last acknowledged lease
	arm             uint64 // non-zero while the guard switches from Forever to a lease
	armFor          NodeID // the arbiter that grants that lease
	armSent         bool
	confirmed       bool // without a lease: the peer did not promote the guest while this node was down
	takeOverSent    bool // this incarnation has emitted TakeOver
	awaitDetach     bool // the engine waits for ReplicaDetached
	awaitAttach     bool // the engine waits for ReplicaAttached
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
	claimID         uint64 // outstanding claim, or 0
	witnessBoot     uint64
	claimSentAt     Time // when the claim was last sent
	awaitFence      bool // fencing is in progress; no lease or revision is acknowledged
	force           bool
	acceptOutdated  bool   // with force: the operator accepts losing writes
	promoteID       uint64 // ID of the Promote request to answer
	promoteDeadline Time
}

// reset returns a candidacy that retains only the state of the replica.
func (c candidacy) reset() candidacy {
	return candidacy{ready: c.ready, epoch: c.epoch, sequence: c.sequence}
}
