package ha

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"
)

const (
	nodeA    NodeID = "node-a"
	nodeB    NodeID = "node-b"
	witness1 NodeID = "witness-1"
)

// harness runs two nodes and a witness on one clock, over a network that delivers either
// immediately or not at all. Its log records decisions, not traffic.
type harness struct {
	t              *testing.T
	now            Time
	core           map[NodeID]*LeaseCore
	witness        *Witness
	boot           map[NodeID]uint64
	disk           map[NodeID]map[GuestID]GuestRecord
	cluster        map[NodeID]ClusterConfig
	down           map[NodeID]bool
	cut            map[[2]NodeID]bool
	storeFails     map[NodeID]bool // voters whose store fails
	actions        map[NodeID][]Action
	fenceDevice    func(node NodeID) string // the fencing device's error; "" confirms the power-off
	drilled        map[NodeID]bool          // the voters that get no renewals of the first epoch
	isWitnessOlder bool                     // it ignores the record in a pre-vote, as release 0.5.0 does
	log            strings.Builder
	queue          []envelope
}

type envelope struct {
	to NodeID
	ev Event
}

func newHarness(t *testing.T, mode TiebreakerMode) *harness {
	b := &harness{
		t: t, now: Time(100 * time.Second), core: map[NodeID]*LeaseCore{}, boot: map[NodeID]uint64{},
		disk: map[NodeID]map[GuestID]GuestRecord{}, cluster: map[NodeID]ClusterConfig{}, down: map[NodeID]bool{},
		fenceDevice: func(NodeID) string { return "" },
		cut:         map[[2]NodeID]bool{}, storeFails: map[NodeID]bool{}, actions: map[NodeID][]Action{},
	}
	for _, id := range []NodeID{nodeA, nodeB, witness1} {
		b.disk[id] = map[GuestID]GuestRecord{}
		b.cluster[id] = ClusterConfig{Gen: 1, By: nodeA, Nodes: [2]NodeID{nodeA, nodeB}, Mode: mode}
		if mode == ModeWitness {
			c := b.cluster[id]
			c.Witness = witness1
			b.cluster[id] = c
		}
		if mode == ModePreferredNode || mode == ModeFence {
			c := b.cluster[id]
			c.Bias, c.FenceDelay = nodeB, 5*time.Second
			b.cluster[id] = c
		}
		b.start(id)
	}
	return b
}

func (b *harness) start(id NodeID) {
	b.t.Helper()
	b.boot[id]++
	b.down[id] = false
	var records []GuestRecord
	for _, r := range b.disk[id] {
		records = append(records, r)
	}
	var err error
	if id == witness1 {
		b.witness, err = NewWitness(WitnessSetup{Self: id, StartCount: b.boot[id], Timing: DefaultLeaseTiming(), Start: b.now, Records: records})
	} else {
		setup := LeaseCoreSetup{Self: id, AgentStartCount: b.boot[id], Timing: DefaultLeaseTiming(), Start: b.now, Cluster: b.cluster[id], Records: records}
		b.core[id], err = NewLeaseCore(setup)
	}
	if err != nil {
		b.t.Fatal(err)
	}
}

func (b *harness) logf(format string, args ...any) {
	fmt.Fprintf(&b.log, "%7.2f "+format+"\n", append([]any{float64(b.now)/1e9 - 100}, args...)...)
}

func (b *harness) stop(id NodeID)        { b.logf("-- %s is off", id); b.down[id] = true }
func (b *harness) restart(id NodeID)     { b.logf("-- %s is back", id); b.start(id) }
func (b *harness) partition(x, y NodeID) { b.logf("-- no link %s %s", x, y); b.setCut(x, y, true) }
func (b *harness) reconnect(x, y NodeID) { b.logf("-- link %s %s", x, y); b.setCut(x, y, false) }
func (b *harness) setCut(x, y NodeID, cut bool) {
	b.cut[[2]NodeID{x, y}], b.cut[[2]NodeID{y, x}] = cut, cut
}

// feed delivers an event, and then every event that it causes at the same instant.
func (b *harness) feed(id NodeID, ev Event) {
	switch ev.(type) {
	case Tick, Received, GuardEnforcesLease, TakeOverCompleted, PeerKernelSilent:
	default:
		b.logf("%s <- %T%+v", id, ev, ev)
	}
	b.queue = append(b.queue, envelope{id, ev})
	for len(b.queue) > 0 {
		e := b.queue[0]
		b.queue = b.queue[1:]
		if !b.down[e.to] {
			b.execute(e.to, b.step(e.to, e.ev))
		}
	}
}

// step passes an event to a node or the witness, and checks that a clone of that state machine
// behaves identically.
func (b *harness) step(id NodeID, ev Event) []Action {
	if id == witness1 {
		twin := b.witness.Clone()
		got, want := b.witness.Step(b.now, ev), twin.Step(b.now, ev)
		if !reflect.DeepEqual(got, want) || b.witness.StateDigest(b.now) != twin.StateDigest(b.now) {
			b.t.Fatalf("a clone of the witness differs: %v, %v", got, want)
		}
		return got
	}
	twin := b.core[id].Clone()
	got, want := b.core[id].Step(b.now, ev), twin.Step(b.now, ev)
	if !reflect.DeepEqual(got, want) || b.core[id].StateDigest(b.now) != twin.StateDigest(b.now) {
		b.t.Fatalf("a clone of %s differs: %v, %v", id, got, want)
	}
	return got
}

func (b *harness) execute(id NodeID, list []Action) {
	for _, a := range list {
		switch a := a.(type) {
		case PersistGuestRecord:
			if b.storeFails[id] {
				b.execute(id, b.step(id, PersistFailed{Err: "no space"}))
				return
			}
			b.disk[id][a.Record.Guest] = a.Record
		case PersistCluster:
			b.cluster[id] = a.Cluster
		case EraseGuestRecord:
			delete(b.disk[id], a.Guest)
		case Send:
			if heartbeat, ok := a.Message.(Heartbeat); ok && b.drilled[a.To] {
				a.Message = heartbeat.WithoutRenewals(func(r GuestRecord) bool { return r.Epoch == 1 })
			}
			if preVote, ok := a.Message.(FailoverPreVote); ok && b.isWitnessOlder {
				preVote.Record = GuestRecord{}
				a.Message = preVote
			}
			if !b.down[a.To] && !b.cut[[2]NodeID{id, a.To}] {
				b.queue = append(b.queue, envelope{a.To, Received{Message: a.Message}})
			}
		case RenewLease:
			if a.Arm != 0 {
				b.queue = append(b.queue, envelope{id, GuardEnforcesLease{Guest: a.Guest, EnforcementRequestID: a.Arm}})
			}
		case Fence:
			b.logf("%s -> Fence %s", id, a.Node)
			fenceErr := b.fenceDevice(a.Node)
			if fenceErr == "" {
				b.stop(a.Node)
			}
			b.queue = append(b.queue, envelope{id, Fenced{ID: a.ID, OK: fenceErr == "", Err: fenceErr}})
		case TakeOver:
			b.queue = append(b.queue, envelope{id, TakeOverCompleted{Guest: a.Guest, Epoch: a.Epoch}})
		}
		b.actions[id] = append(b.actions[id], a)
		b.record(id, a)
	}
}

func (b *harness) record(id NodeID, a Action) {
	switch a := a.(type) {
	case Send:
		switch m := a.Message.(type) {
		case OwnershipClaim:
			b.logf("%s -> claim epoch %d of %s", id, m.Epoch, m.Guest)
		case OwnershipClaimReply:
			b.logf("%s -> claim of epoch %d: ok %v", id, m.Epoch, m.OK)
		}
	case RenewLease:
		if a.Deadline == Forever && a.Arm == 0 {
			return // repeated periodically, so not logged
		}
		if a.Arm != 0 {
			b.logf("%s -> Renew %s epoch %d for %.2f s, to be armed", id, a.Guest, a.Epoch, float64(a.Deadline-b.now)/1e9)
		}
	case TakeOver:
		left := fmt.Sprintf("%.2f s", float64(a.Deadline-b.now)/1e9)
		if a.Deadline == Forever {
			left = "ever"
		}
		if a.Fast {
			left += ", fast"
		}
		b.logf("%s -> TakeOver %s epoch %d for %s", id, a.Guest, a.Epoch, left)
	case DecisionExplanation:
		b.logf("%s -> note %s %s: %s", id, a.Guest, a.Verdict, a.Reason)
	case Alarm:
		state := "over"
		if a.On {
			state = a.Text
		}
		b.logf("%s -> alarm %s %s: %s", id, a.Kind, a.Guest, state)
	case GiveUpOwnership, ReplicaMarkedOutdated, ReplicaMarkedInSync, OutputMayOpen, GuestRemoved, Reply, RecordChangeReplicated:
		b.logf("%s -> %s%+v", id, strings.TrimPrefix(fmt.Sprintf("%T", a), "ha."), a)
	}
}

// run advances time in ticks of 100 ms.
func (b *harness) run(d time.Duration) {
	for end := b.now + Time(d); b.now < end; {
		b.now += Time(100 * time.Millisecond)
		for _, id := range []NodeID{nodeA, nodeB, witness1} {
			b.feed(id, Tick{})
		}
	}
}

// addProtectedGuest creates a protected guest on node A whose replica on B is in sync.
func (b *harness) addProtectedGuest() {
	b.run(200 * time.Millisecond)
	b.feed(nodeA, AddGuest{ID: 1, Record: GuestRecord{Guest: "web", Run: true, Level: LevelResume}})
	b.run(200 * time.Millisecond)
	b.markInSync(nodeA, nodeB)
	b.run(3 * time.Second)
}

func (b *harness) markInSync(owner, standby NodeID) {
	epoch := b.disk[owner]["web"].Epoch
	b.feed(standby, StandbyReplicaReport{Guest: "web", Ready: true, Epoch: epoch, Sequence: 7})
	b.feed(owner, ReplicaState{Guest: "web", Epoch: epoch, InSync: true})
}

// last returns the newest action of type A that a voter emitted.
func last[A Action](b *harness, id NodeID) (found A, ok bool) {
	for _, a := range b.actions[id] {
		if x, is := a.(A); is {
			found, ok = x, true
		}
	}
	return found, ok
}
