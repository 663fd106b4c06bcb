package cluster

import (
	"log/slog"
	"path/filepath"
	"testing"

	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/store"
)

// TestNoMergeAfterLeaving checks that a sync in progress cannot bring the peer's guests back after
// this node has left the cluster.
func TestNoMergeAfterLeaving(t *testing.T) {
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{Schema: records.Schema, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	var added []string
	x := NewPeerRecordSyncer(db, NewMembers(db, "a"), slog.New(slog.DiscardHandler))
	x.OnGuestRecord = func(id string, _ records.Guest) { added = append(added, id) }
	x.LocalInfo, x.LocalState = func() NodeInfo { return NodeInfo{} }, func() (NodeAdminState, map[string][]records.DivergedDisks) { return NodeAdminState{}, nil }
	message := PeerSyncMessage{Guests: map[string]records.Guest{"g": {Epoch: 1, Version: 1}}}
	for _, member := range []bool{false, true} {
		if member {
			x.members.identity = &transport.TLSIdentity{}
		}
		err := x.MergeFromPeer("b", message)
		stored, failed := x.collect()
		if failed != nil {
			t.Fatal(failed)
		}
		if (err == nil) != member || len(added) > 0 != member || len(stored.Guests) > 0 != member {
			t.Errorf("member %t: %v, added %q, stored %v", member, err, added, stored.Guests)
		}
	}
}
