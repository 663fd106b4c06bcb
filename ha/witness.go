package ha

import (
	"fmt"
	"slices"
	"sort"
	"sync"
)

// WitnessSetup is the initial state of a Witness. Boot is the incarnation number, which counts the
// starts of the witness: it must be higher than at every earlier start, and stored before it is
// used. Start is the local time at startup. Records are the persisted records.
type WitnessSetup struct {
	Self       NodeID
	StartCount uint64
	Timing     LeaseTiming
	Start      Time
	Records    []GuestRecord
	// KeepTombstones leaves the deletion of records to ForgetGuest. Otherwise a heartbeat that omits a removed guest
	// deletes its record, even an old heartbeat that arrives after a restart of the witness.
	KeepTombstones bool
}

// Witness is the state machine of the cluster's tiebreaker. It grants leases and decides whether a
// standby may take a guest over, but runs no guests.
type Witness struct {
	voter
	claims []lastClaim // sorted by (from, guest)
	undo   *Witness
}

// lastClaim records a node's newest request for ownership of a guest (OwnershipClaim). With it, the witness
// ignores delayed older requests and never grants a request that it has refused.
type lastClaim struct {
	from     NodeID
	guest    GuestID
	boot, id uint64
	refused  bool
}

// NewWitness returns a Witness. The witness allows no failover until every lease that it may have
// granted before its start has expired.
func NewWitness(setup WitnessSetup) (*Witness, error) {
	if setup.Self == "" || setup.StartCount == 0 {
		return nil, fmt.Errorf("ha witness: a name and an incarnation number are required")
	}
	if err := setup.Timing.validate(); err != nil {
		return nil, err
	}
	w := &Witness{voter: newVoter(setup.Self, setup.StartCount, setup.Timing, setup.Start, setup.Records)}
	w.keepTombstones = setup.KeepTombstones
	return w, nil
}

// Step handles one event and returns the actions to execute. It ignores all events except Tick,
// PersistFailed, ForgetGuest and Received with a Heartbeat, FailoverPreVote or OwnershipClaim.
func (w *Witness) Step(now Time, event Event) []Action {
	if failed, ok := event.(PersistFailed); ok {
		return w.rollBack(failed)
	}
	if w.undo == nil {
		w.undo = undoPool.Get().(*Witness)
	}
	w.copyTo(w.undo)
	w.now = max(now, w.now)
	if w.didPersist && w.storeFailed {
		w.storeFailed = false
		w.emit(Alarm{Kind: AlarmStorage, On: false, Text: "the store works again"})
	}
	if forget, ok := event.(ForgetGuest); ok {
		w.remove(forget.Guest)
		w.claims = slices.DeleteFunc(w.claims, func(c lastClaim) bool { return c.guest == forget.Guest })
	}
	for _, e := range eventsIn(event) {
		in, _ := e.(Received)
		switch m := in.Message.(type) {
		case Heartbeat:
			w.onHeartbeat(m)
		case FailoverPreVote:
			w.onAsk(m)
		case OwnershipClaim:
			w.onClaim(m)
		}
	}
	actions := w.flush(&w.undo.voter, nil)
	if !w.didPersist { // nothing was stored, so no write can fail and the copy kept for rollback is not needed
		undoPool.Put(w.undo)
		w.undo = nil
	}
	return actions
}

// undoPool recycles the copies of a Witness that Step makes in case it must roll back. A process
// that serves a thousand mostly idle clusters thus needs only a few copies.
var undoPool = sync.Pool{New: func() any { return &Witness{} }}

func (w *Witness) rollBack(failed PersistFailed) []Action {
	if w.undo == nil {
		return nil
	}
	previous := w.undo
	previous.markUnpersisted(&w.voter)
	previous.undo = nil
	alreadyFailed := w.storeFailed
	*w = *previous
	w.didPersist = false
	if alreadyFailed {
		return nil
	}
	return []Action{Alarm{Kind: AlarmStorage, On: true, Text: "cannot store a record; no lease is confirmed until the store works again: " + failed.Err}}
}

func (w *Witness) onHeartbeat(m Heartbeat) {
	if !w.acceptSeq(m.From, m.Boot, m.Seq) {
		return
	}
	w.emit(Send{To: m.From, Message: w.acknowledge(m)})
}

func (w *Witness) onAsk(m FailoverPreVote) {
	reply := FailoverPreVoteReply{From: w.self, FromBoot: w.boot, Boot: m.Boot, Seq: m.Seq, Guest: m.Guest, Epoch: m.Epoch, Fast: m.Fast}
	w.catchUp(m)
	if g := w.find(m.Guest); g == nil {
		reply.Verdict, reply.Reason = UnknownGuest, "the witness does not know the guest"
	} else {
		reply.Record = g.rec.shared()
		reply.Verdict, reply.Reason = w.claimRefusal(g, m.From, m.Epoch, m.Force, m.Fast, m.Stopped)
		reply.Would = reply.Verdict == ""
	}
	w.emit(Send{To: m.From, Message: reply})
}

func (w *Witness) onClaim(m OwnershipClaim) {
	latest := w.lastClaimOf(m)
	if m.Boot < latest.boot || (m.Boot == latest.boot && m.ID < latest.id) {
		return
	}
	if m.Boot > latest.boot || m.ID > latest.id {
		latest.boot, latest.id, latest.refused = m.Boot, m.ID, false
	}
	reply := OwnershipClaimReply{From: w.self, FromBoot: w.boot, Boot: m.Boot, Seq: m.Seq, ID: m.ID, Guest: m.Guest, Epoch: m.Epoch}
	g := w.find(m.Guest)
	reply.Verdict, reply.Reason = w.decideClaim(g, m, latest.refused)
	reply.OK = reply.Verdict == ""
	latest.refused = !reply.OK
	if reply.OK {
		w.grantClaim(g, m)
	}
	if g != nil {
		reply.Record = g.rec.shared()
		verdict := reply.Verdict
		if reply.OK {
			verdict = Granted
		}
		g.lastVerdict = ""
		w.explain(g, verdict, func() string {
			if reply.OK && m.Fast {
				return fmt.Sprintf("granted epoch %d to %s in a fast failover", m.Epoch, m.From)
			}
			if reply.OK {
				return fmt.Sprintf("granted epoch %d to %s", m.Epoch, m.From)
			}
			return fmt.Sprintf("refused epoch %d to %s: %s", m.Epoch, m.From, reply.Reason)
		})
	}
	w.emit(Send{To: m.From, Message: reply})
}

// decideClaim returns why a claim is refused, or "" to grant it.
func (w *Witness) decideClaim(g *guest, m OwnershipClaim, refused bool) (LeaseVerdict, string) {
	switch {
	case refused && !w.mutant.has(mutantRefusalNotFinal):
		return StaleClaim, "this claim was refused before"
	case g == nil:
		return UnknownGuest, "the witness does not know the guest"
	case g.rec.Epoch == m.Epoch && g.rec.Owner == m.From && !g.rec.Gone:
		return "", "" // the claim was granted before, so grant it again
	case m.To != w.boot:
		return StaleClaim, "the claim was sent before the witness restarted"
	}
	return w.claimRefusal(g, m.From, m.Epoch, m.Force, m.Fast, m.Stopped)
}

func (w *Witness) grantClaim(g *guest, m OwnershipClaim) {
	if g.rec.Epoch != m.Epoch {
		former := g.rec
		g.rec = GuestRecord{
			Guest: former.Guest, Epoch: m.Epoch, Owner: m.From, Standby: former.Owner,
			Arbiter: w.self, Run: former.Run, Level: former.Level, Outdated: true, Lease: former.Lease,
		}
	}
	g.lastGranted = w.now
}

func (w *Witness) lastClaimOf(m OwnershipClaim) *lastClaim {
	i := sort.Search(len(w.claims), func(i int) bool {
		c := w.claims[i]
		return c.from > m.From || (c.from == m.From && c.guest >= m.Guest)
	})
	if i == len(w.claims) || w.claims[i].from != m.From || w.claims[i].guest != m.Guest {
		w.claims = append(w.claims, lastClaim{})
		copy(w.claims[i+1:], w.claims[i:])
		w.claims[i] = lastClaim{from: m.From, guest: m.Guest}
	}
	return &w.claims[i]
}

func (w *Witness) copyTo(dst *Witness) {
	claims := dst.claims
	w.voter.copyTo(&dst.voter)
	dst.claims = append(claims[:0], w.claims...)
	dst.undo = nil
}

// Clone returns a deep copy.
func (w *Witness) Clone() *Witness {
	c := &Witness{}
	w.copyTo(c)
	if w.undo != nil {
		c.undo = &Witness{}
		w.undo.copyTo(c.undo)
	}
	return c
}
