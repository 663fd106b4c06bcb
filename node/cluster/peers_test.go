package cluster

import (
	"testing"

	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/vm/boottime"
)

// newPeers returns the view that a node has with the given membership. seats holds the partner of each guest.
func newPeers(t *testing.T, members *Members, seats map[string]string) *Peers {
	syncer := newSyncer(t, members, mergedGuests{})
	return NewPeers(syncer, lease.NewDriver(members.db, boottime.Boot{}, syncer.log, members.presence.LastSeen), func(uuid string) string { return seats[uuid] })
}

func TestPartnerOf(t *testing.T) {
	members := NewMembers(openDB(t), transport.TCP{}, NewPresence("a"))
	peers := newPeers(t, members, map[string]string{"web": "c"})
	want := func(when, web, unknown string) {
		t.Helper()
		if got := [2]string{peers.PartnerOf("web"), peers.PartnerOf("unknown")}; got != [2]string{web, unknown} {
			t.Errorf("%s: the partners are %q, want %q and %q", when, got, web, unknown)
		}
	}
	want("alone", "", "")

	members.identity, members.record.Members = &transport.TLSIdentity{}, []Member{{Name: "a"}, {Name: "b"}}
	want("in a pair", "b", "b")

	members.record.Members, members.record.Roster = append(members.record.Members, Member{Name: "c"}), &records.Roster{Generation: 1, Version: 1}
	want("in a grown cluster", "c", "")

	if !peers.BeginClaim("unknown") || peers.BeginClaim("unknown") {
		t.Error("a UUID must be claimed exactly once")
	}
	want("before a claim has a placement", "c", "")
	peers.SetClaim("unknown", records.Placement{Owner: "a", Partner: "b"})
	want("with a claim", "c", "b")
	peers.EndClaim("unknown")
	want("after the claim", "c", "")
}
