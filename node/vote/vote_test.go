package vote

import (
	"errors"
	"log/slog"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/store"
)

// start returns the votes of one cluster, as a voter has them after a start.
func start(t *testing.T, db *store.DB, count uint64) *cluster {
	t.Helper()
	c, err := (&Service{DB: db, ID: ID("c"), StartCount: count, Log: slog.New(slog.DiscardHandler)}).cluster("shop")
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// votedFor returns a database in which the voter has granted a lease to a, for its pair with b.
func votedFor(t *testing.T, seat ha.GuestID) *store.DB {
	t.Helper()
	db, err := store.Open(filepath.Join(t.TempDir(), "votes.db"), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	replies, err := start(t, db, 1).handle(pairOf("a", "b"), renewal(seat))
	if err != nil || len(replies) != 1 || !replies[0].(ha.Ack).Grants[0].OK {
		t.Fatalf("the renewal got %+v, %v", replies, err)
	}
	return db
}

func renewal(seat ha.GuestID) ha.Heartbeat {
	return ha.Heartbeat{From: "a", Boot: 1, Seq: 1, Renewals: []ha.GuestRecord{
		{Guest: seat, Epoch: 1, Rev: 1, Owner: "a", Standby: "b", Arbiter: ID("c"), Run: true, Level: ha.LevelResume},
	}}
}

func TestASeatIsForgottenWhenBothNodesHaveRetiredIt(t *testing.T) {
	db := votedFor(t, "g#1")
	c := start(t, db, 2)
	for _, step := range []struct {
		node, partner string
		left          int
	}{{"a", "b", 1}, {"d", "a", 1}, {"b", "a", 0}} {
		if _, err := c.sweep(step.node, sweepRequest{Retired: []Seat{{Partner: step.partner, ID: "g#1"}}}); err != nil {
			t.Fatal(err)
		}
		if left := start(t, db, 3).seatCount(); left != step.left {
			t.Fatalf("after the sweep of %s, %d seats are stored, want %d", step.node, left, step.left)
		}
	}
}

func TestOnlyATombstoneOrARetirementEndsASeat(t *testing.T) {
	removal := renewal("g#1")
	removal.Renewals[0].Rev, removal.Renewals[0].Gone = 2, true
	for name, test := range map[string]struct {
		heartbeat ha.Heartbeat
		ofPartner sweepRequest
		hasEnded  bool
	}{
		"live":      {renewal("g#1"), sweepRequest{}, false},
		"expelled":  {renewal("g#1"), sweepRequest{Expelled: []string{"a"}}, false}, // b may yet learn that the seat was ceded to it
		"tombstone": {removal, sweepRequest{}, true},
		"retired":   {renewal("g#1"), sweepRequest{Retired: []Seat{{Partner: "b", ID: "g#1"}}}, true},
	} {
		c := start(t, votedFor(t, "g#1"), 2)
		_, voteErr := c.handle(pairOf("a", "b"), test.heartbeat)
		_, partnerErr := c.sweep("a", test.ofPartner)
		held, err := c.sweep("b", sweepRequest{})
		if err = errors.Join(voteErr, partnerErr, err); err != nil || !slices.Equal(held, []Seat{{"a", "g#1", test.hasEnded}}) {
			t.Errorf("%s: the voter holds %v, %v", name, held, err)
		}
	}
}

func TestAnExpelledNodeGetsNoLease(t *testing.T) {
	db := votedFor(t, "g#1")
	held, err := start(t, db, 2).sweep("b", sweepRequest{Expelled: []string{"a"}, Retired: []Seat{{Partner: "a", ID: "g#1"}}})
	if err != nil || len(held) != 0 {
		t.Fatalf("the voter still holds %v, %v", held, err)
	}
	if replies, err := start(t, db, 3).handle(pairOf("a", "b"), renewal("g#1")); err == nil {
		t.Errorf("after a restart, the expelled node got %+v", replies)
	}
}

func TestAThirdVoteGrantsAFastClaimOnlyOfAGatedSeat(t *testing.T) {
	for gated, want := range map[bool]ha.LeaseVerdict{true: "", false: ha.NoFastFailover} {
		c, beat := start(t, votedFor(t, "g#1"), 2), renewal("g#1")
		beat.Renewals[0].Rev, beat.Renewals[0].Level, beat.Renewals[0].Gated = 2, ha.LevelFT, gated
		if _, err := c.handle(pairOf("a", "b"), beat); err != nil {
			t.Fatal(err)
		}
		reply := ha.OwnershipClaimReply{Verdict: ha.LeaseAlive}
		for id := uint64(1); reply.Verdict == ha.LeaseAlive; id++ { // until the owner counts as silent
			replies, err := c.handle(pairOf("a", "b"), ha.OwnershipClaim{From: "b", Boot: 1, ID: id, To: 2, Guest: "g#1", Prior: 1, Epoch: 2, Fast: true})
			if err != nil {
				t.Fatal(err)
			}
			reply = replies[0].(ha.OwnershipClaimReply)
		}
		if reply.Verdict != want || reply.OK != gated {
			t.Errorf("gated %t: %+v", gated, reply)
		}
	}
}

func TestANewHostTakesAnExpelledName(t *testing.T) {
	db := votedFor(t, "g#1")
	removal := sweepRequest{Expelled: []string{"a"}}
	for i, step := range []struct {
		node    string
		request sweepRequest
	}{{"b", removal}, {"a", sweepRequest{Installations: map[string]uint64{"a": 2}}}, {"b", removal}} { // b has missed the join
		if _, err := start(t, db, uint64(2+i)).sweep(step.node, step.request); err != nil {
			t.Fatal(err)
		}
	}
	c := start(t, db, 5)
	if c.expelled["a"] || c.isFormerHost(wire.Hello{Node: "a", Installation: 2}) || !c.isFormerHost(wire.Hello{Node: "a", Installation: 1}) {
		t.Errorf("the voter has expelled %v, and knows the installations %v", c.expelled, c.installations)
	}
}

func TestAPairsRecordIsForgottenWhenNeitherNodeReliesOnIt(t *testing.T) {
	db, used := votedFor(t, "g#1"), []ha.GuestID{"g"}
	open := func() *cluster {
		s := &Service{DB: db, ID: ID("w"), StartCount: 1, Log: slog.New(slog.DiscardHandler)}
		if err := s.OpenSinglePair("shop", "shop", grownLimits); err != nil {
			t.Fatal(err)
		}
		return s.singlePairs["shop"]
	}
	c, beat := open(), renewal("g")
	renew := func() {
		beat.Seq, beat.Renewals[0].Rev = beat.Seq+1, beat.Renewals[0].Rev+1
		if _, err := c.handle(singlePair, beat); err != nil {
			t.Fatal(err)
		}
	}
	release := func(node ha.NodeID, relied []ha.GuestID, left int) {
		t.Helper()
		if c.release(node, c.pairRecords(), relied); open().seatCount() != left {
			t.Fatalf("after the sweep of %s, %d records are stored, want %d", node, open().seatCount(), left)
		}
	}
	renew()
	release("a", nil, 1)
	release("d", nil, 1)
	release("b", used, 1)
	renew() // a's word was about an earlier version
	release("b", nil, 1)
	release("a", nil, 0)
}
