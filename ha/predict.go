package ha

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
		return StaysDown, "the witness " + string(arbiter) + " is unreachable"
	}
	return FailsOver, string(c.self) + " and " + string(arbiter) + " would vote for it"
}
