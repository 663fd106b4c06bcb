package ha

// Outcome is what happens to a guest when a voter is lost.
type Fate string

// Values of Outcome.
const (
	GoesOn    Fate = "goes-on"
	Halts     Fate = "halts" // the guest's lease expires
	IsTaken   Fate = "taken-over"
	StaysDown Fate = "stays-down"
)

// Prediction is the expected outcome for one guest, with the reason.
type Outlook struct {
	Guest  GuestID
	Fate   Fate
	Reason string
}

// PredictLoss returns what this node would decide if the peer (or the witness, if peer is false)
// became unreachable now. It covers the guests that should run on this node and, if the peer is
// lost, the peer's guests. It does not modify c.
func Without(c *Core, peer bool) (list []Outlook) {
	c = c.Clone()
	for i := range c.guests {
		g := &c.guests[i]
		if own := g.rec.Owner == c.self; g.rec.Run && !g.rec.Gone && (own || peer) {
			fate, reason := takesOver(c, g)
			if own {
				fate, reason = keeps(c, g, peer)
			}
			list = append(list, Outlook{g.rec.Guest, fate, reason})
		}
	}
	return list
}

func keeps(c *Core, g *guest, peerLost bool) (Fate, string) {
	left := c.peer()
	if peerLost {
		left = c.cluster.witness()
	}
	switch {
	case c.unleased(g):
		return GoesOn, "it needs no lease"
	case left != "" && c.hears(left) && (!peerLost || c.leaser(g) != c.peer()):
		return GoesOn, string(left) + " confirms its lease"
	}
	return Halts, "nobody would be left to confirm its lease"
}

func takesOver(c *Core, g *guest) (Fate, string) {
	third := c.cluster.arbiter(g.rec.Owner)
	verdict, reason := c.flagObstacle(g, third)
	if third == "" {
		verdict, reason = c.obstacle(g)
	}
	switch {
	case verdict != "":
		return StaysDown, reason()
	case third == FenceVote:
		return IsTaken, "if its fencing device still answers, and says that the host is off"
	case third == c.self:
		return IsTaken, "its lease from " + string(c.self) + " would end"
	case !c.hears(third):
		return StaysDown, "the witness " + string(third) + " is silent"
	}
	return IsTaken, string(c.self) + " and " + string(third) + " would vote for it"
}
