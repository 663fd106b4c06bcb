package ha

import "fmt"

// A guest keeps its failover while its replica moves to a third host, because the owner cedes the seat: one revision of its
// record ends the standby's right to claim the guest, and gives that right to the standby of the next seat. Package seat
// connects the two seats. See "Succession" in ha/seat/DESIGN.md.

const cededText = "the guest's replica is changing its host; try again"

func (r *GuestRecord) isCeded() bool { return r.NextStandby != "" }

// Succession is a ceded seat whose successor may begin.
type Succession struct {
	Ceded GuestRecord
	// Deadline is the end of the owner's last lease in the ceded seat.
	Deadline Time
	// IsOutdating is set if the owner's replication engine waits for the answer to the ReplicaState numbered Request.
	IsOutdating bool
	Request     uint64
}

func (c *LeaseCore) cede(e Cede) {
	g := c.ownedGuest(e.ID, e.Guest)
	if g == nil {
		return
	}
	switch r := &g.rec; {
	case r.Outdated || r.Taking:
		c.reply(e.ID, CodeOutdated, fmt.Sprintf("the replica on %s is not in sync", c.peer()))
	case e.Standby == "" || e.Arbiter == "" || r.Arbiter == "" || r.Arbiter != r.Bound || r.Arbiter != c.cluster.witness():
		c.reply(e.ID, CodeConflict, "the guest's present or next pair has no witness")
	default:
		// Outdated keeps a voter of any release from agreeing to a failover in this seat.
		r.NextStandby, r.NextArbiter, r.Outdated, r.Gated = e.Standby, e.Arbiter, true, false
		g.hold.gateClosed = false
		c.bumpRevision(g)
		c.reply(e.ID, OK, "")
	}
}

// Successions returns the ceded seats for which this node must act. As their owner it begins the next seat, once no claim
// in this one can succeed. As their standby it tells the next standby, because the owner has fallen silent.
func (c *LeaseCore) Successions() (due []Succession) {
	for i := range c.guests {
		switch g := &c.guests[i]; {
		case !g.rec.isCeded():
		case g.rec.Owner != c.self:
			if c.now-c.peerBeatAt > 2*c.timers.heartbeat {
				due = append(due, Succession{Ceded: g.rec.shared()})
			}
		case !g.rec.Gone && c.isRevisionStored(g):
			due = append(due, Succession{g.rec.shared(), c.deadline(g), g.hold.awaitDetach, g.hold.replicaRequest})
		}
	}
	return due
}

// endCededSeat leaves a tombstone from which the standby can still derive the next seat.
func (c *LeaseCore) endCededSeat(e EndCededSeat) {
	if g := c.find(e.Guest); g != nil && g.rec.Owner == c.self && g.rec.isCeded() && !g.rec.Gone {
		g.rec.Gone = true
		c.bumpRevision(g)
	}
}

func (c *LeaseCore) addSuccessor(e AddSuccessor) {
	old := e.Ceded
	if c.find(e.Guest) != nil || !c.cluster.has(old.Owner) || c.cluster.peerOf(old.Owner) != old.NextStandby {
		return
	}
	g := c.add(e.Guest)
	g.rec = GuestRecord{
		Guest: e.Guest, Epoch: old.Epoch, Owner: old.Owner, Standby: old.NextStandby, Arbiter: old.NextArbiter,
		Run: old.Run, Level: old.Level, Lease: old.Lease,
	}
	if c.sendNow = true; old.Owner != c.self {
		g.lastGranted = c.now // the owner's last lease in the ceded seat began before now
		c.useWitness(old.NextArbiter, g.rec)
		return
	}
	g.rec.Rev, g.rec.Bound = 1, old.NextArbiter
	g.hold = ownerState{since: c.now, deadline: e.Deadline, ungated: true, isUnattached: true}
	if e.IsOutdating {
		c.onReplicaState(ReplicaState{Guest: e.Guest, Epoch: old.Epoch, Request: e.Request})
	}
}

// useWitness configures the third vote of a seat, which its owner had no time to announce.
func (c *LeaseCore) useWitness(witness NodeID, seat GuestRecord) {
	if n := c.cluster; n.witness() != witness {
		n.Gen, n.By, n.Mode, n.Witness, n.Lease = n.Gen+1, c.self, ModeWitness, witness, seat.Lease
		c.applyCluster(n)
	}
}
