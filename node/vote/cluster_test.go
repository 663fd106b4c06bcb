package vote

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"testing"

	"vmctl/ha"
	"vmctl/store"
)

var discard = slog.New(slog.DiscardHandler)

func openDB(t *testing.T) *store.DB {
	t.Helper()
	db, err := store.Open(filepath.Join(t.TempDir(), "votes.db"), store.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return db
}

// openBoth returns the votes that the witness w has for the cluster "shop", as a single pair and as a grown cluster.
func openBoth(t *testing.T, db *store.DB) (single, grown *cluster) {
	t.Helper()
	s := &Service{DB: db, ID: ID("w"), StartCount: 1, Log: discard}
	grown, err := s.cluster("shop")
	if err := errors.Join(err, s.OpenSinglePair("shop", "shop", Limits{Nodes: 64, Guests: 1024})); err != nil {
		t.Fatal(err)
	}
	return s.singlePairs["shop"], grown
}

// renew sends a heartbeat of node a, and returns the acknowledgement.
func renew(t *testing.T, c *cluster, p pair, seq uint64, renewals ...ha.GuestRecord) ha.Ack {
	t.Helper()
	replies, err := c.answer(t.Context(), p, ha.Heartbeat{From: "a", Boot: 1, Seq: seq, Renewals: renewals})
	if err != nil || len(replies) != 1 {
		t.Fatalf("the heartbeat got %+v, %v", replies, err)
	}
	return replies[0].(ha.Ack)
}

// storedRows returns the key and the epoch of each row of a table.
func storedRows(t *testing.T, db *store.DB, name string) (list []string) {
	t.Helper()
	err := db.View(func(tx *store.Tx) error {
		rows, err := store.NewTable[ha.GuestRecord](name).List(tx, "")
		for _, row := range rows {
			list = append(list, fmt.Sprint(row.Key, " ", row.Epoch))
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return list
}

// While a cluster grows, a guest in seat 0 has the same ID in both tables.
func TestTheTablesAreSeparateVoters(t *testing.T) {
	db := openDB(t)
	single, grown := openBoth(t, db)
	record := ha.GuestRecord{Guest: "g/1", Epoch: 5, Rev: 1, Owner: "a", Standby: "b"}
	first, second := renew(t, single, singlePair, 1, record), renew(t, grown, pairOf("b", "a"), 1, record)
	if first.From != "w" || second.From != "vote:w" {
		t.Errorf("the witness votes as %s and %s", first.From, second.From)
	}
	expectRows := func(leases, votes []string) {
		t.Helper()
		if l, v := storedRows(t, db, "leases"), storedRows(t, db, "votes"); !slices.Equal(l, leases) || !slices.Equal(v, votes) {
			t.Errorf("the tables have the rows %q and %q, want %q and %q", l, v, leases, votes)
		}
	}
	expectRows([]string{"shop/g_1 5"}, []string{"shop/a/b/g/1 0"})

	single, grown = openBoth(t, db)
	record.Rev, record.Gone = 2, true
	for c, p := range map[*cluster]pair{single: singlePair, grown: pairOf("a", "b")} {
		if !c.pairs[p].HasGuest(record.Guest) {
			t.Errorf("%T has lost the record in a restart", c.table)
		}
		renew(t, c, p, 2, record)
		renew(t, c, p, 3)
	}
	expectRows(nil, []string{"shop/a/b/g/1 0"}) // only a sweep deletes the tombstone of a seat
}

func TestADroppedLinkDoesNotWaitForTheDisk(t *testing.T) {
	c, _ := openBoth(t, openDB(t))
	c.lock() // as another link does while its write is stalled
	dropped, drop := context.WithCancel(t.Context())
	drop()
	if _, err := c.answer(dropped, singlePair, ha.FailoverPreVote{From: "a"}); !errors.Is(err, context.Canceled) {
		t.Errorf("the message of a dropped link: %v", err)
	}
}

// TestClaimsEndWithTheirGuests fails over and removes more guests than a witness keeps claims of.
func TestClaimsEndWithTheirGuests(t *testing.T) {
	single, _ := openBoth(t, openDB(t))
	single.limiter.Guests = 2
	for i := range uint64(3) {
		record := ha.GuestRecord{Guest: ha.GuestID(fmt.Sprint("g", i)), Epoch: 1, Rev: 1, Owner: "a", Standby: "b"}
		renew(t, single, singlePair, 3*i+1, record)
		if _, err := single.answer(t.Context(), singlePair, ha.OwnershipClaim{From: "b", Boot: 1, ID: i + 1, Guest: record.Guest, Epoch: 2}); err != nil {
			t.Fatal(err)
		}
		record.Rev, record.Gone = 2, true
		renew(t, single, singlePair, 3*i+2, record)
		renew(t, single, singlePair, 3*i+3)
	}
}
