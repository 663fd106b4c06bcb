package ha

// Fate is what becomes of a guest when a voter is lost.
type Fate string

// Values of Fate.
const (
	GoesOn    Fate = "goes-on"
	Halts     Fate = "halts" // its lease ends
	IsTaken   Fate = "taken-over"
	StaysDown Fate = "stays-down"
)

// Outlook is that of one guest.
type Outlook struct {
	Guest  GuestID
	Fate   Fate
	Reason string
}

// Without says what this node would decide if its peer, or else the witness, fell silent at this
// moment: for the guests that are to run here, and in the first case for the peer's. It changes nothing.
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
