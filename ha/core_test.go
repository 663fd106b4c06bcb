package ha

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

func ackFor(b *harness, hb Heartbeat, from NodeID) Ack {
	ack := Ack{From: from, FromBoot: 1, Boot: hb.Boot, Seq: hb.Seq}
	for _, r := range hb.Renewals {
		ack.Grants = append(ack.Grants, LeaseRenewalResult{Guest: r.Guest, Epoch: r.Epoch, Rev: r.Rev, OK: true})
	}
	return ack
}

// A lease counts from the time at which the acknowledged heartbeat was sent.
func TestLeaseCountsFromSending(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.down[nodeB], b.down[witness1] = true, true
	b.feed(nodeA, AddGuest{Record: GuestRecord{Guest: "web", Run: true, Level: LevelResume}})
	sent, _ := last[Send](b, nodeA)
	hb := sent.Message.(Heartbeat)
	at := b.now
	b.run(time.Second)
	b.feed(nodeA, Received{Message: ackFor(b, hb, nodeB)})
	renew, ok := last[RenewLease](b, nodeA)
	if want := at + Time(2*time.Second); !ok || renew.Deadline != want {
		t.Fatalf("deadline %d, want %d", renew.Deadline, want)
	}
	b.run(3 * time.Second)
	b.actions[nodeA] = nil
	b.feed(nodeA, Received{Message: ackFor(b, hb, witness1)})
	if _, ok := last[RenewLease](b, nodeA); ok {
		t.Error("an acknowledgement of a heartbeat older than the lease length granted a lease")
	}
}

func TestForeignAcknowledgementsDoNotCount(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.down[nodeB], b.down[witness1] = true, true
	b.feed(nodeA, AddGuest{Record: GuestRecord{Guest: "web", Run: true, Level: LevelResume}})
	sent, _ := last[Send](b, nodeA)
	hb := sent.Message.(Heartbeat)
	stale := hb
	stale.Boot = 0
	for name, m := range map[string]Message{
		"another witness":        ackFor(b, hb, "witness-9"),
		"an earlier incarnation": ackFor(b, stale, nodeB),
		"nobody":                 ackFor(b, hb, ""),
	} {
		b.feed(nodeA, Received{Message: m})
		if _, ok := last[RenewLease](b, nodeA); ok {
			t.Errorf("an acknowledgement by %s granted a lease", name)
		}
	}
}

// When the clock goes back, the core's time does not follow, and an alarm is raised.
func TestClockGoesBack(t *testing.T) {
	b := newHarness(t, ModeNone)
	c := b.core[nodeA]
	c.Step(b.now+Time(second), Tick{})
	list := c.Step(b.now, Tick{})
	if c.now != b.now+Time(second) {
		t.Errorf("the core's time went back to %d", c.now)
	}
	found := false
	for _, a := range list {
		if alarm, ok := a.(Alarm); ok && alarm.Kind == AlarmClock && alarm.On {
			found = true
		}
	}
	if !found {
		t.Error("no alarm")
	}
}

// A node may learn from the witness that it owns a guest for which it sent no OwnershipClaim. The node then
// waits until the leases that it granted to the former owner have expired.
func TestInheritedOwnerWaitsForOldLeases(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addProtectedGuest()
	granted := b.now
	b.stop(nodeA)
	r := b.disk[nodeB]["web"].shared()
	r.Epoch, r.Rev, r.Owner, r.Standby = 2, 0, nodeB, nodeA
	b.witness.find("web").rec = r
	b.feed(nodeB, Received{Message: Ack{From: witness1, FromBoot: 1, Boot: 1, Seq: 1, Records: []GuestRecord{r}}})
	for {
		if _, ok := last[TakeOver](b, nodeB); ok {
			break
		}
		b.run(100 * time.Millisecond)
		if b.now-granted > Time(10*second) {
			t.Fatal("no failover happened")
		}
	}
	if waited := b.now - granted; waited <= b.core[nodeB].window {
		t.Errorf("failover %v after the standby's own acknowledgement", time.Duration(waited))
	}
}

// A new owner stops waiting for the former owner's leases as soon as the former owner itself
// announces the switchover, however late that message arrives.
func TestLateSwitchoverMessageEndsWait(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addProtectedGuest()
	granted := b.now
	b.stop(nodeA)
	r := b.disk[nodeB]["web"].shared()
	r.Epoch, r.Rev, r.Owner, r.Standby = 2, 0, nodeB, nodeA
	b.witness.find("web").rec = r
	b.feed(nodeB, Received{Message: Ack{From: witness1, FromBoot: 1, Boot: 1, Seq: 1, Records: []GuestRecord{r}}})
	b.feed(nodeB, Received{Message: Heartbeat{From: nodeA, Boot: 1, Seq: 1 << 20, Cluster: b.core[nodeB].cluster, Handovers: []GuestRecord{r}}})
	b.run(300 * time.Millisecond)
	if _, ok := last[TakeOver](b, nodeB); !ok {
		t.Errorf("the peer has not taken ownership %v after the switchover", time.Duration(b.now-granted))
	}
}

// The first announcement of a switchover is lost, and the new owner learns of the switchover from
// the witness. The former owner must keep announcing it, even after it has seen the new owner's
// heartbeats.
func TestSwitchoverIsRepeated(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addProtectedGuest()
	aToB := [2]NodeID{nodeA, nodeB}
	b.cut[aToB] = true
	switchedAt := b.now
	b.feed(nodeA, Switchover{ID: 7, Guest: "web"})
	for n := 0; n < 50 && b.disk[nodeB]["web"].Owner != nodeB; n++ {
		b.run(20 * time.Millisecond)
	}
	if r := b.disk[nodeB]["web"]; r.Owner != nodeB {
		t.Fatalf("the witness has not reported the switchover: %+v", r)
	}
	b.cut[aToB] = false
	b.run(400 * time.Millisecond)
	if _, ok := last[TakeOver](b, nodeB); !ok {
		t.Errorf("the peer has not taken ownership %v after the switchover", time.Duration(b.now-switchedAt))
	}
}

// The wait for the former owner's leases still applies after the agent restarts in the middle of
// it.
func TestOldLeaseWaitSurvivesRestart(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addProtectedGuest()
	b.stop(nodeA)
	r := b.disk[nodeB]["web"].shared()
	r.Epoch, r.Rev, r.Owner, r.Standby, r.Taking, r.Bound = 2, 1, nodeB, nodeA, true, witness1
	b.disk[nodeB]["web"] = r
	b.witness.find("web").rec = r.shared()
	b.actions[nodeB] = nil
	start := b.now
	b.restart(nodeB)
	b.run(4 * second)
	if _, ok := last[TakeOver](b, nodeB); !ok {
		t.Fatal("the pending failover was lost")
	}
	for _, line := range strings.Split(b.log.String(), "\n") {
		if strings.Contains(line, "TakeOver web epoch 2") {
			if after := strings.TrimSpace(line[:8]); after < "5.90" {
				t.Errorf("failover at %s, %v after the start", after, time.Duration(b.now-start))
			}
		}
	}
}

// A standby that restarts while its OwnershipClaim is unanswered still renews no lease of the owner. It
// sends the OwnershipClaim again, and the witness's answer ends that state.
func TestPromiseSurvivesRestart(t *testing.T) {
	for _, grant := range []bool{true, false} {
		b := newHarness(t, ModeWitness)
		b.addProtectedGuest()
		b.stop(nodeA)
		b.partition(nodeB, witness1)
		r := b.disk[nodeB]["web"]
		r.Promised = 2
		b.disk[nodeB]["web"] = r
		b.run(3 * second)
		b.stop(nodeB)
		b.restart(nodeB)
		b.reconnect(nodeA, nodeB)
		if !grant {
			b.restart(nodeA)
			b.run(500 * time.Millisecond) // runs on the witness's leases
			if got := b.core[nodeA].Status().Guests[0]; got.Deadline <= b.now {
				t.Fatal("the witness does not renew")
			}
			if b.core[nodeB].find("web").rec.Promised != 2 {
				t.Fatal("the promise is gone")
			}
		}
		b.reconnect(nodeB, witness1)
		b.run(second)
		rec := b.disk[nodeB]["web"]
		if rec.Promised != 0 || (rec.Owner == nodeB) != grant {
			t.Errorf("grant %v: final record %+v", grant, rec)
		}
	}
}

// Events from the replication engine that arrive while the store is failing are replayed later, in
// order.
func TestEngineEventsSurviveStoreFailure(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addProtectedGuest()
	b.actions[nodeA] = nil
	b.storeFails[nodeA] = true
	b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1})
	b.feed(nodeA, SetRun{ID: 9, Guest: "web"})
	if reply, _ := last[Reply](b, nodeA); reply.ID != 9 || reply.Code != CodeStorage {
		t.Errorf("reply %+v, want a storage error", reply)
	}
	if _, ok := last[ReplicaMarkedOutdated](b, nodeA); ok {
		t.Fatal("detached without a stored record")
	}
	b.run(second)
	if b.disk[witness1]["web"].Outdated {
		t.Fatal("the witness received a record that was never stored")
	}
	b.storeFails[nodeA] = false
	b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1, InSync: true})
	b.run(second)
	r := b.disk[nodeA]["web"]
	if r.Outdated || !r.Run || b.core[nodeA].Status().StorageOK == false {
		t.Errorf("final record %+v, want in sync and running", r)
	}
	if r.Rev != 4 {
		t.Errorf("revision %d, want 4: both events, in order", r.Rev)
	}
}

// Durable actions come first in a list, and no message is sent after the store fails.
func TestPersistPrecedesSend(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.addProtectedGuest()
	list := b.core[nodeA].Step(b.now, ReplicaState{Guest: "web", Epoch: 1})
	if _, ok := list[0].(PersistGuestRecord); !ok {
		t.Fatalf("the action list begins with %T", list[0])
	}
	for _, a := range b.core[nodeA].Step(b.now, PersistFailed{Err: "x"}) {
		if _, ok := a.(Send); ok {
			t.Error("a message was sent after a failed store write")
		}
	}
	list = b.core[nodeA].Step(b.now, Tick{})
	p, ok := list[0].(PersistGuestRecord)
	if !ok || !p.Record.Outdated || p.Record.Rev != 3 {
		t.Errorf("the next action list begins with %+v", list[0])
	}
}

func TestRequests(t *testing.T) {
	own := func(id GuestID) AddGuest { return AddGuest{ID: 5, Record: GuestRecord{Guest: id, Run: true}} }
	cluster := func(change func(*ClusterConfig)) SetCluster {
		c := ClusterConfig{Gen: 2, By: nodeA, Nodes: [2]NodeID{nodeA, nodeB}, Mode: ModeWitness, Witness: witness1}
		change(&c)
		return SetCluster{ID: 5, Cluster: c}
	}
	for name, c := range map[string]struct {
		on   NodeID
		ev   Event
		code ReplyCode
		text string
	}{
		"add twice":               {nodeA, own("web"), CodeConflict, "exists"},
		"add without id":          {nodeA, own(""), CodeInvalid, "id"},
		"remove unknown guest":    {nodeA, RemoveGuest{ID: 5, Guest: "x"}, CodeNotFound, ""},
		"remove peer's guest":     {nodeB, RemoveGuest{ID: 5, Guest: "web"}, CodeNotOwner, "node-a"},
		"level unknown":           {nodeA, SetLevel{ID: 5, Guest: "web", Level: "gold"}, CodeInvalid, "gold"},
		"level":                   {nodeA, SetLevel{ID: 5, Guest: "web", Level: LevelFT}, OK, ""},
		"promote own guest":       {nodeA, Promote{ID: 5, Guest: "web", ConfirmPeerOff: true}, CodeConflict, "already"},
		"promote unconfirmed":     {nodeB, Promote{ID: 5, Guest: "web"}, CodeUnsafe, "confirm"},
		"promote, owner alive":    {nodeB, Promote{ID: 5, Guest: "web", ConfirmPeerOff: true}, CodeUnsafe, "alive"},
		"switchover by non-owner": {nodeB, Switchover{ID: 5, Guest: "web"}, CodeNotOwner, ""},
		"unknown mode":            {nodeA, cluster(func(c *ClusterConfig) { c.Mode = "luck" }), CodeConflict, "luck"},
		"bias for a non-member":   {nodeA, cluster(func(c *ClusterConfig) { c.Mode, c.Bias = ModePreferredNode, witness1 }), CodeConflict, "needs one of"},
		"fence delay too long":    {nodeA, cluster(func(c *ClusterConfig) { c.Mode, c.FenceDelay = ModeFence, 2*time.Hour }), CodeConflict, "fence delay"},
		"witness without name":    {nodeA, cluster(func(c *ClusterConfig) { c.Witness = "" }), CodeConflict, "needs"},
		"node as witness":         {nodeA, cluster(func(c *ClusterConfig) { c.Witness = nodeB }), CodeConflict, "cannot"},
		"local node missing":      {nodeA, cluster(func(c *ClusterConfig) { c.Nodes[0] = "x" }), CodeConflict, "not among"},
		"old generation":          {nodeA, cluster(func(c *ClusterConfig) { c.Gen = 1 }), CodeConflict, "newer"},
		"another peer":            {nodeA, cluster(func(c *ClusterConfig) { c.Nodes[1] = "node-c" }), CodeConflict, "set the mode none first"},
		"remove peer with guests": {nodeB, cluster(func(c *ClusterConfig) { c.Nodes[0] = "" }), CodeConflict, "still owns"},
	} {
		t.Run(name, func(t *testing.T) {
			b := newHarness(t, ModeWitness)
			b.addProtectedGuest()
			b.actions[c.on] = nil
			b.feed(c.on, c.ev)
			n := 0
			for _, a := range b.actions[c.on] {
				if r, ok := a.(Reply); ok {
					n++
					if r.ID != 5 || r.Code != c.code || !strings.Contains(r.Text, c.text) {
						t.Errorf("reply %+v, want code %q and %q", r, c.code, c.text)
					}
				}
			}
			if n != 1 {
				t.Errorf("%d replies", n)
			}
		})
	}
}

// A standalone node keeps running its guests when a peer joins.
func TestJoin(t *testing.T) {
	c, err := NewLeaseCore(LeaseCoreSetup{Self: nodeA, AgentStartCount: 1, Timing: DefaultLeaseTiming()})
	if err != nil {
		t.Fatal(err)
	}
	forever := false
	for _, a := range c.Step(1, AddGuest{Record: GuestRecord{Guest: "web", Run: true, Level: LevelResume}}) {
		if r, ok := a.(RenewLease); ok && r.Deadline == Forever {
			forever = true
		}
	}
	if !forever {
		t.Fatal("a guest on a single node did not get an unlimited lease immediately")
	}
	c.Step(2, SetCluster{Cluster: ClusterConfig{Gen: 1, Nodes: [2]NodeID{nodeA, nodeB}, Mode: ModeNone}})
	g := c.Status().Guests[0]
	if g.Standby != nodeB || !g.Outdated || g.Deadline != Forever {
		t.Errorf("after the join: %+v", g)
	}
}

// A node that lost its record of a guest can re-add the guest at an epoch above the other voters',
// but may not run it until the peer has acknowledged that.
func TestReAddLostGuest(t *testing.T) {
	for _, level := range []ProtectionLevel{LevelNone, LevelRestart} {
		b := newHarness(t, ModeWitness)
		b.feed(nodeA, AddGuest{Record: GuestRecord{Guest: "web", Level: level}})
		b.run(second)
		b.stop(nodeA)
		b.run(5 * second)
		b.disk[nodeA] = map[GuestID]GuestRecord{}
		b.restart(nodeA)
		b.run(second)
		if list := b.core[nodeA].Status().Guests; len(list) != 0 {
			t.Fatalf("the node still has records: %+v", list)
		}
		b.partition(nodeA, nodeB)
		b.partition(nodeA, witness1)
		b.feed(nodeA, AddGuest{Record: GuestRecord{Guest: "web", Level: level, Epoch: 3}})
		if at := b.core[nodeA].Status().Guests[0]; at.Deadline != 0 {
			t.Errorf("the guest may run although no voter has acknowledged it: %+v", at)
		}
		b.reconnect(nodeA, nodeB)
		b.run(second)
		if at := b.core[nodeA].Status().Guests[0]; at.Owner != nodeA || at.Epoch != 3 || at.Deadline <= b.now {
			t.Errorf("status on the owner: %+v", at)
		}
		if at := b.core[nodeB].Status().Guests[0]; at.Owner != nodeA || at.Epoch != 3 {
			t.Errorf("status on the peer: %+v", at)
		}
	}
}

// An unprotected guest keeps running when all other voters are lost.
func TestUnprotectedGuestNeedsNoLease(t *testing.T) {
	b := newHarness(t, ModeWitness)
	b.feed(nodeA, AddGuest{Record: GuestRecord{Guest: "web", Run: true}})
	b.run(second)
	b.stop(nodeB)
	b.stop(witness1)
	b.run(5 * second)
	if got := b.core[nodeA].Status().Guests[0].Deadline; got != Forever {
		t.Errorf("deadline %d, want none", got)
	}
	b.feed(nodeA, SetLevel{Guest: "web", Level: LevelRestart})
	b.run(second)
	if got := b.core[nodeA].Status().Guests[0]; got.Bound != "" || got.Deadline != Forever {
		t.Errorf("bound to %q without a first lease", got.Bound)
	}
	b.restart(witness1)
	b.run(second)
	if got := b.core[nodeA].Status().Guests[0]; got.Bound != witness1 || got.Deadline == Forever {
		t.Errorf("still not bound: %+v", got)
	}
}

func TestBadSetups(t *testing.T) {
	for name, s := range map[string]LeaseCoreSetup{
		"no name":        {AgentStartCount: 1, Timing: DefaultLeaseTiming()},
		"no incarnation": {Self: nodeA, Timing: DefaultLeaseTiming()},
		"no timing":      {Self: nodeA, AgentStartCount: 1},
		"foreign":        {Self: nodeA, AgentStartCount: 1, Timing: DefaultLeaseTiming(), Cluster: ClusterConfig{Nodes: [2]NodeID{"x", "y"}}},
	} {
		if _, err := NewLeaseCore(s); err == nil {
			t.Errorf("%s: accepted", name)
		}
	}
	if _, err := NewWitness(WitnessSetup{Self: witness1, Timing: DefaultLeaseTiming()}); err == nil {
		t.Error("a witness without an incarnation is accepted")
	}
}

// A delayed heartbeat from a former owner does not bring back a guest that has since failed over
// and been removed.
func TestLateHeartbeatAfterRemoval(t *testing.T) {
	b := newHarness(t, ModePreferredNode)
	b.addProtectedGuest() // A owns the guest; B is the preferred node
	b.partition(nodeA, nodeB)
	b.run(4 * second) // B takes the guest over
	lastSent := func(list []Action, match func(Message) bool) (found Message) {
		for _, a := range list {
			if send, ok := a.(Send); ok && match(send.Message) {
				found = send.Message
			}
		}
		return found
	}
	isHeartbeat := func(m Message) bool { _, ok := m.(Heartbeat); return ok }
	late := lastSent(b.actions[nodeA], isHeartbeat)
	b.feed(nodeB, RemoveGuest{Guest: "web"})
	removal := lastSent(b.actions[nodeB], isHeartbeat)
	ack := lastSent(b.step(nodeA, Received{Message: removal}), func(m Message) bool { _, ok := m.(Ack); return ok })
	b.step(nodeB, Received{Message: ack})
	if b.core[nodeB].find("web") != nil {
		t.Fatal("node-b still has a record of the removed guest")
	}
	b.step(nodeB, Received{Message: late})
	if g := b.core[nodeB].find("web"); g != nil {
		t.Errorf("the removed guest reappeared: %+v", g.rec)
	}
}

// Each Promote request gets exactly one reply, even if a second request arrives while the first
// waits for the witness.
func TestRepeatedPromote(t *testing.T) {
	for name, c := range map[string]struct {
		witnessReturns bool
		first          ReplyCode
	}{
		"the witness decides the second request": {true, CodeConflict},
		"the witness is lost":                    {false, OK},
	} {
		t.Run(name, func(t *testing.T) {
			b := newHarness(t, ModeWitness)
			b.addProtectedGuest()
			b.feed(nodeA, ReplicaState{Guest: "web", Epoch: 1}) // an outdated replica prevents an automatic failover
			b.run(time.Second)
			b.stop(nodeA)
			b.run(4 * time.Second)
			b.actions[nodeB] = nil
			b.partition(nodeB, witness1)
			b.feed(nodeB, Promote{ID: 5, Guest: "web", ConfirmPeerOff: true, AcceptOutdated: true})
			if c.witnessReturns {
				b.reconnect(nodeB, witness1)
			} else {
				b.now += 2 * b.core[nodeB].timers.failureTimeout // no tick notices the loss before the request
			}
			b.feed(nodeB, Promote{ID: 6, Guest: "web", ConfirmPeerOff: true, AcceptOutdated: true})
			b.run(time.Second)
			got := map[uint64][]ReplyCode{}
			for _, a := range b.actions[nodeB] {
				if r, ok := a.(Reply); ok {
					got[r.ID] = append(got[r.ID], r.Code)
				}
			}
			if want := (map[uint64][]ReplyCode{5: {c.first}, 6: {OK}}); !reflect.DeepEqual(got, want) {
				t.Errorf("replies %v, want %v", got, want)
			}
		})
	}
}

// A witness that was added after the owner's death cannot vote on its guests, and must not block the operator.
func TestPromoteWithAWitnessThatNeverKnewTheGuest(t *testing.T) {
	b := newHarness(t, ModeNone)
	b.addProtectedGuest()
	b.stop(nodeA)
	c := b.cluster[nodeB]
	c.Gen, c.By, c.Mode, c.Witness = 2, nodeB, ModeWitness, witness1
	b.feed(nodeB, SetCluster{ID: 2, Cluster: c})
	b.run(5 * time.Second)
	if g := b.core[nodeB].Status().Guests[0]; g.Owner != nodeA {
		t.Fatalf("the guest has failed over by itself: %+v", g)
	}
	b.actions[nodeB] = nil
	b.feed(nodeB, Promote{ID: 5, Guest: "web", ConfirmPeerOff: true})
	b.run(time.Second)
	var codes []ReplyCode
	for _, a := range b.actions[nodeB] {
		if r, ok := a.(Reply); ok {
			codes = append(codes, r.Code)
		}
	}
	if g := b.core[nodeB].Status().Guests[0]; !slices.Equal(codes, []ReplyCode{OK}) || g.Owner != nodeB {
		t.Errorf("the replies are %v, and the guest is %+v", codes, g)
	}
}
