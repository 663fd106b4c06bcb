package cluster

import (
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/store/seedtest"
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
	x := NewRecordSyncer(db, NewMembers(db, "a"), slog.New(slog.DiscardHandler))
	x.OnGuestRecord = func(id string, _ records.Guest) { added = append(added, id) }
	x.LocalInfo, x.LocalState = func() NodeInfo { return NodeInfo{} }, func() (NodeAdminState, map[string][]records.DivergedDisks) { return NodeAdminState{}, nil }
	message := SyncMessage{Guests: map[string]records.Guest{"g": {Epoch: 1, Version: 1}}}
	for _, member := range []bool{false, true} {
		if member {
			x.members.identity = &transport.TLSIdentity{}
		}
		err := x.MergeFromPeer("b", message)
		stored, failed := x.messageFor("c", false)
		if failed != nil {
			t.Fatal(failed)
		}
		if (err == nil) != member || len(added) > 0 != member || len(stored.Guests) > 0 != member {
			t.Errorf("member %t: %v, added %q, stored %v", member, err, added, stored.Guests)
		}
	}
}

// syncNode is a member of a grown cluster whose syncs need no network.
type syncNode struct {
	*RecordSyncer
	t *testing.T
}

func newSyncNode(t *testing.T, name string) syncNode {
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{Schema: records.Schema})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	x := NewRecordSyncer(db, NewMembers(db, name), slog.New(slog.DiscardHandler))
	x.members.identity, x.members.record.Roster = &transport.TLSIdentity{}, &records.Roster{Generation: 1, Version: 1}
	x.OnGuestRecord = func(string, records.Guest) {}
	x.LocalInfo, x.LocalState = func() NodeInfo { return NodeInfo{} }, func() (NodeAdminState, map[string][]records.DivergedDisks) { return NodeAdminState{}, nil }
	return syncNode{x, t}
}

func (n syncNode) must(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}

func (n syncNode) putGuest(id string, version uint64) {
	n.must(n.db.Update(func(tx *store.Tx) error {
		_, err := records.Guests.Put(tx, id, records.Guest{Epoch: 1, Version: version})
		return err
	}))
}

// sync does what SyncWith and ServeSync do, and returns the bytes exchanged.
func (n syncNode) sync(other syncNode) (bytes int) {
	for brief, done := n.peer(other.members.self).digests, false; !done; brief = false {
		ours, err := n.messageFor(other.members.self, brief)
		n.must(err)
		n.must(other.MergeFromPeer(n.members.self, ours))
		theirs, err := other.messageFor(n.members.self, ours.Brief)
		n.must(err)
		done, err = n.conclude(other.members.self, ours, theirs)
		n.must(err)
		encoded, err := wire.Encode([]SyncMessage{ours, theirs})
		n.must(err)
		bytes += len(encoded)
	}
	return bytes
}

func TestSyncTrafficFollowsChanges(t *testing.T) {
	a, b := newSyncNode(t, "a"), newSyncNode(t, "b")
	for i := range 200 {
		a.putGuest(fmt.Sprint("guest", i), 1)
	}
	a.sync(b)
	a.putGuest("guest7", 2)
	b.putGuest("guest8", 2)
	if changed, idle := a.sync(b), a.sync(b); changed > 3000 || idle > 2000 {
		t.Errorf("two changes took %d bytes, and none took %d", changed, idle)
	}
}

// TestSyncConverges checks that two nodes are equal after each sync, whatever they learned from a third.
func TestSyncConverges(t *testing.T) {
	random, nodes := seedtest.NewRand(), []syncNode{newSyncNode(t, "a"), newSyncNode(t, "b"), newSyncNode(t, "c")}
	for step := range 200 {
		order, key := random.Perm(len(nodes)), fmt.Sprint(random.IntN(10))
		switch n, other := nodes[order[0]], nodes[order[1]]; random.IntN(4) {
		case 0:
			n.putGuest(key, uint64(step+1))
		case 1:
			n.must(n.db.Update(func(tx *store.Tx) error {
				_, err := records.SharedSettings.Put(tx, key, records.Setting{Changed: time.Unix(int64(step+1), 0)})
				return err
			}))
		default:
			n.sync(other)
			ours, _ := n.cache.load(n.db)
			theirs, _ := other.cache.load(other.db)
			sameTime := func(a, b records.Setting) bool { return a.Changed.Equal(b.Changed) }
			if !maps.Equal(ours.versions, theirs.versions) || !maps.EqualFunc(ours.settings, theirs.settings, sameTime) {
				t.Fatalf("step %d: the nodes differ:\n%+v\n%+v", step, ours, theirs)
			}
		}
	}
}
