package vote_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/vote"
	"vmctl/store"
)

func TestVoterIDs(t *testing.T) {
	if name, ok := vote.Voter("vote:c"); vote.ID("c") != "vote:c" || name != "c" || !ok {
		t.Errorf("c votes as %q, and vote:c is %q (%t)", vote.ID("c"), name, ok)
	}
	if _, ok := vote.Voter("w-1234"); ok {
		t.Error("the witness of a single pair counts as a voter of a cluster")
	}
	if got := vote.WithPlainNames("vote:c instead of vote:d"); got != "c instead of d" {
		t.Errorf("the user reads %q", got)
	}
}

func TestGrantedLeaseIsStored(t *testing.T) {
	v := newVoter(t)
	v.restart()
	b := v.dial("shop/b/a")
	ack := b.exchange(heartbeatFrame, b.heartbeat(b.seat("g#1")), ackFrame)
	expect(t, ack, object{"From": "vote:c", "FromBoot": 2, "Boot": 1, "Seq": 1, "Lengths": true, "FastFailover": true})
	expect(t, ack["Grants"].([]any)[0].(object), object{"Guest": "g#1", "Epoch": 1, "Rev": 1, "OK": true, "Verdict": "granted"})
	v.expectKeys("shop/a/b/g#1")
	want := with(b.seat("g#1"), object{"Outdated": false, "Gone": false, "Promised": 0, "Bound": "", "Taking": false, "Handed": false, "Alone": false})
	if got := v.rows()["shop/a/b/g#1"]; text(got) != text(want) {
		t.Errorf("the row is %s, want %s", text(got), text(want))
	}
}

func TestRepeatedHeartbeatIsOnlyItsNumber(t *testing.T) {
	a := newVoter(t).dial("shop/a/b")
	a.obtainLease("g#1")
	must(t, a.conn.Send(sameHeartbeatFrame, 7))
	kind, body, err := a.conn.Receive()
	must(t, err)
	var sequence int
	if err := wire.Decode(body, &sequence); err != nil || kind != sameAckFrame || sequence != 7 {
		t.Errorf("the reply has the kind %d and the number %d: %v", kind, sequence, err)
	}
}

func TestStoredVotesAreInForce(t *testing.T) {
	v := newVoter(t)
	a := v.dial("shop/a/b")
	must(t, v.db.Update(func(tx *store.Tx) error {
		if _, err := storedExpelled.Put(tx, "shop/d", true); err != nil {
			return err
		}
		_, err := storedVotes.Put(tx, "old/a/b/g#1", with(a.seat("g#1"), object{"Epoch": 5, "Owner": "b", "Standby": "a"}))
		return err
	}))
	v.restart()
	a, d := v.dial("old/a/b"), v.dial("shop/d/a")
	grant := a.renew(with(a.seat("g#1"), object{"Epoch": 4}))
	expect(t, grant, object{"OK": false, "Verdict": "stale-epoch"})
	expect(t, grant["Record"].(object), object{"Epoch": 5, "Owner": "b"})
	d.expectHangUp(heartbeatFrame, d.heartbeat(d.seat("h#1")))
}

func TestFailoverWaitsForTheLease(t *testing.T) {
	for verdict, restarts := range map[string]bool{"lease-alive": false, "just-started": true} {
		t.Run(verdict, func(t *testing.T) {
			t.Parallel()
			v, began := newVoter(t), time.Now()
			v.dial("shop/a/b").obtainLease("g#1")
			if restarts {
				began = time.Now()
				v.restart()
			}
			b := v.dial("shop/b/a")
			expect(t, b.claimAfter(verdict, "g#1", nil), object{"From": "vote:c", "Guest": "g#1", "Epoch": 2, "OK": true})
			if waited := time.Since(began); waited < 800*time.Millisecond { // the lease, and the time that a guard has to stop the guest
				t.Errorf("the claim was granted after %v", waited)
			}
			expect(t, v.rows()["shop/a/b/g#1"], object{"Epoch": 2, "Owner": "b", "Standby": "a", "Outdated": true})
			v.restart()
			a := v.dial("shop/a/b")
			expect(t, a.renew(a.seat("g#1")), object{"OK": false, "Verdict": "stale-epoch"})
		})
	}
}

func TestFastFailoverNeedsAGatedSeat(t *testing.T) {
	for gated, want := range map[bool]object{true: {"OK": true}, false: {"OK": false, "Verdict": "no-fast-failover"}} {
		v := newVoter(t)
		a := v.dial("shop/a/b")
		a.renew(with(a.seat("g#1"), object{"Level": "ft", "Gated": gated, "Lease": int64(30 * time.Second)}))
		expect(t, v.dial("shop/b/a").claimAfter("lease-alive", "g#1", object{"Fast": true}), want)
	}
}

func TestRefusedClaims(t *testing.T) {
	v := newVoter(t)
	a := v.dial("shop/a/b")
	a.renew(with(a.seat("g#1"), object{"Lease": int64(30 * time.Second)}))
	v.restart()
	b := v.dial("shop/b/a")
	preVote := object{"From": "b", "Boot": 1, "Seq": 1, "Guest": "g#1", "Epoch": 2}
	expect(t, b.exchange(preVoteFrame, preVote, preVoteReplyFrame), object{"FromBoot": 2, "Would": false, "Verdict": "just-started"})
	for verdict, fields := range map[string]object{
		"just-started": {"Force": true}, "old-claim": {"To": 1}, "wrong-epoch": {"Prior": 2, "Epoch": 3}, "unknown-guest": {"Guest": "h#1"},
	} {
		expect(t, b.claim("g#1", fields), object{"OK": false, "Verdict": verdict})
	}
	v.expectKeys("shop/a/b/g#1")
	expect(t, v.rows()["shop/a/b/g#1"], object{"Epoch": 1, "Owner": "a"})
}

// Each caller begins with the sequence number 1 and owns epoch 1, so a state machine that two of them shared would drop or refuse the second.
func TestPairsAndClustersAreApart(t *testing.T) {
	v := newVoter(t)
	for _, who := range []string{"shop/a/b", "shop/a/d", "shop/d/b", "shop2/b/a"} {
		v.dial(who).obtainLease("g#1")
	}
	v.expectKeys("shop/a/b/g#1", "shop/a/d/g#1", "shop/b/d/g#1", "shop2/a/b/g#1")
	v.restart()
	if counts := []int{v.service.SeatCount("shop"), v.service.SeatCount("shop2"), v.service.SeatCount("sho")}; !slices.Equal(counts, []int{3, 1, 0}) {
		t.Errorf("the clusters have %v seats", counts)
	}
	b := v.dial("shop/b/a")
	expect(t, b.renew(b.seat("g#1")), object{"OK": false, "Verdict": "wrong-owner"})
	v.dial("shop2/b/a").obtainLease("g#1")
}

// The witness of a single pair deletes a tombstone that a heartbeat omits. A third vote must not: it would grant the seat anew.
func TestTombstoneOutlivesHeartbeats(t *testing.T) {
	v := newVoter(t)
	a := v.dial("shop/a/b")
	a.obtainLease("g#1")
	a.renew(with(a.seat("g#1"), object{"Rev": 2, "Gone": true}))
	a.obtainLease("h#1")
	v.restart()
	a = v.dial("shop/a/b")
	a.obtainLease("h#1")
	expect(t, v.rows()["shop/a/b/g#1"], object{"Gone": true})
	expect(t, a.renew(a.seat("g#1")), object{"OK": false, "Verdict": "stale-revision"})
}

func TestNoVoteWithoutTheDatabase(t *testing.T) {
	v := newVoter(t)
	a := v.dial("shop/a/b")
	a.obtainLease("g#1")
	must(t, v.db.Close())
	must(t, a.conn.Send(heartbeatFrame, a.heartbeat(a.seat("g#1"), a.seat("h#1"))))
	a.expectHangUp(unknownFrame, object{}) // an answer to the heartbeat would come first
	if err := v.service.Expel("shop", []string{"a"}, nil); err == nil {
		t.Error("an expulsion that was not stored has succeeded")
	}
}

func TestSweepNeedsBothNodes(t *testing.T) {
	v := newVoter(t)
	a := v.dial("shop/a/b")
	a.obtainLease("g#1")
	a.obtainLease("h#1")
	ofA, ofB := func(id string) object { return object{"partner": "b", "id": id} }, func(id string) object { return object{"partner": "a", "id": id} }
	v.expectHeld("a", object{"retired": []object{ofA("g#1")}}, ofA("g#1"), ofA("h#1"))
	v.expectHeld("a", object{"retired": []object{ofA("g#1")}}, ofA("g#1"), ofA("h#1"))
	v.expectHeld("d", object{"retired": []object{ofB("g#1")}})
	v.expectHeld("b", object{}, with(ofB("g#1"), object{"ended": true}), ofB("h#1"))
	v.expectHeld("b", object{"retired": []object{ofB("g#1"), ofB("i#1")}}, ofB("h#1"))
	v.expectKeys("shop/a/b/h#1")

	a.obtainLease("i#1") // b has retired it before the voter knew it, which does not count
	v.expectHeld("a", object{"retired": []object{ofA("i#1")}}, ofA("h#1"), ofA("i#1"))
}

func TestSweepClient(t *testing.T) {
	v := newVoter(t)
	b := v.dial("shop/b/a")
	b.obtainLease("g#1")
	b.obtainLease("h#1")
	conn := v.connect(wire.Hello{Cluster: "shop", Node: "a", Purpose: "vote-sweep"})
	must(t, vote.Sweep(conn, []string{"b"}, nil, func(held []vote.Seat) []vote.Seat {
		if !slices.Equal(held, []vote.Seat{{Partner: "b", ID: "g#1"}, {Partner: "b", ID: "h#1"}}) {
			t.Fatalf("the voter holds %v", held)
		}
		return held[:1]
	}, func() ([]ha.GuestID, error) { return nil, nil }))
	v.expectKeys("shop/a/b/h#1")
}

func TestExpulsion(t *testing.T) {
	for name, expel := range map[string]func(v *voter, node string){
		"by the local agent": func(v *voter, node string) { must(v.t, v.service.Expel("shop", []string{node}, nil)) },
		"by a sweep":         func(v *voter, node string) { v.expectHeld("e", object{"expelled": []string{node}}) },
	} {
		t.Run(name, func(t *testing.T) {
			v := newVoter(t)
			a := v.dial("shop/a/b")
			a.obtainLease("g#1")
			expel(v, "a")
			a.expectHangUp(heartbeatFrame, a.heartbeat(a.seat("g#1")))
			must(t, v.db.View(func(tx *store.Tx) error { _, err := storedExpelled.Get(tx, "shop/a"); return err }))
			v.expectKeys("shop/a/b/g#1") // b may still claim it

			v.restart()
			a = v.dial("shop/a/d")
			a.expectHangUp(heartbeatFrame, a.heartbeat(a.seat("h#1")))
			if kind, answer := v.sweep("a", object{"expelled": []string{"b"}}); kind != rejectionFrame || !strings.Contains(text(answer), "was removed") {
				t.Errorf("the sweep of the expelled node got %s in a frame of kind %d", text(answer), kind)
			}
			v.dial("shop/b/d").obtainLease("h#1")
			v.dial("shop2/a/b").obtainLease("g#1")
			expel(v, "b")
			v.expectKeys("shop/b/d/h#1", "shop2/a/b/g#1")
		})
	}
}

func TestInvalidFramesEndTheConnection(t *testing.T) {
	v, long := newVoter(t), strings.Repeat("x", 129)
	for _, who := range []string{"shop/a/", "shop/a/b/c", "shop/a/" + long, "shop//b"} {
		c := v.dial(who)
		c.expectHangUp(heartbeatFrame, c.heartbeat(with(c.seat("g#1"), object{"Standby": "b"})))
	}
	for _, field := range []string{"Guest", "Standby", "Arbiter", "Level"} {
		a := v.dial("shop/a/b")
		a.expectHangUp(heartbeatFrame, a.heartbeat(with(a.seat("g#1"), object{field: long})))
	}
	a, b := v.dial("shop/a/b"), v.dial("shop/b/a")
	a.expectHangUp(heartbeatFrame, b.heartbeat(b.seat("g#1")))
	b.expectHangUp(claimFrame, b.message(object{"Guest": long, "Epoch": 2}))
	v.dial("shop/a/b").expectHangUp(sameHeartbeatFrame, 1)
	v.dial("shop/a/b").expectHangUp(unknownFrame, object{})
	if kind, answer := v.sweep("a", object{"expelled": []string{"b/c"}}); kind != rejectionFrame {
		t.Errorf("the expulsion of an invalid name got %s", text(answer))
	}
	v.expectKeys()
}

// The limit is that of the whole cluster, and higher than that of a witness's single pair.
func TestSeatLimit(t *testing.T) {
	v := newVoter(t)
	a := v.dial("shop/a/b")
	var seats []object
	for i := range 4095 {
		seats = append(seats, object{"Guest": fmt.Sprintf("%04d#1", i), "Epoch": 1, "Owner": "a"})
	}
	must(t, a.conn.Send(heartbeatFrame, a.heartbeat(seats...)))
	a.conn.SetTimeouts(time.Minute, time.Minute)
	_, _, err := a.conn.Receive()
	must(t, err)
	d := v.dial("shop/d/b")
	d.obtainLease("last#1")
	expect(t, d.renew(with(d.seat("last#1"), object{"Rev": 2})), object{"OK": true})
	d.expectHangUp(heartbeatFrame, d.heartbeat(d.seat("extra#1")))
	v.dial("shop2/a/b").obtainLease("g#1")
	if count := v.service.SeatCount("shop"); count != 4096 {
		t.Errorf("the cluster has %d seats", count)
	}
}
