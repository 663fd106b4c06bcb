package ha

import "testing"

func TestNewGuestSupersedesOnlyAbandonedRecords(t *testing.T) {
	for _, c := range []struct {
		name          string
		known         GuestRecord
		epoch         uint64
		peerIsRemoved bool
		want          ReplyCode
	}{
		{"of a removed peer", GuestRecord{Owner: nodeB}, 5, true, OK},
		{"a tombstone", GuestRecord{Owner: nodeA, Gone: true}, 5, true, OK},
		{"of a peer that may return", GuestRecord{Owner: nodeB}, 5, false, CodeConflict},
		{"of this node", GuestRecord{Owner: nodeA}, 5, true, CodeConflict},
		{"of the same epoch", GuestRecord{Owner: nodeB}, 3, true, CodeConflict},
		{"during a claim", GuestRecord{Owner: nodeB, Promised: 4}, 5, true, CodeConflict},
	} {
		c.known.Guest, c.known.Epoch = "web", 3
		cluster := ClusterConfig{Gen: 1, By: nodeA, Nodes: [2]NodeID{nodeA, nodeB}, Mode: ModeNone}
		core, err := NewLeaseCore(LeaseCoreSetup{
			Self: nodeA, AgentStartCount: 1, Timing: DefaultLeaseTiming(), Start: 1, Cluster: cluster, Records: []GuestRecord{c.known},
		})
		if err != nil {
			t.Fatal(err)
		}

		var replies []ReplyCode
		isLeased := false
		for _, action := range core.Step(2, AddGuest{ID: 1, Record: GuestRecord{Guest: "web", Epoch: c.epoch}, PeerIsRemoved: c.peerIsRemoved}) {
			switch action := action.(type) {
			case Reply:
				replies = append(replies, action.Code)
			case RenewLease:
				isLeased = action.Epoch == c.epoch
			}
		}
		if len(replies) != 1 || replies[0] != c.want || isLeased != (c.want == OK) {
			t.Errorf("%s: the replies are %q, want %q; the new epoch has a lease: %t", c.name, replies, c.want, isLeased)
		}
	}
}
