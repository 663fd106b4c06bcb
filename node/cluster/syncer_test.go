package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/events/eventstest"
	"vmctl/node/lease"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/store/seedtest"
	"vmctl/vm/boottime"
)

// TestNoMergeAfterLeaving checks that a sync in progress cannot bring the peer's guests back after
// this node has left the cluster.
func TestNoMergeAfterLeaving(t *testing.T) {
	x := newSyncNode(t, "a")
	x.members.identity = nil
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
		if (err == nil) != member || len(x.merged) > 0 != member || len(stored.Guests) > 0 != member {
			t.Errorf("member %t: %v, added %v, stored %v", member, err, x.merged, stored.Guests)
		}
	}
}

// mergedGuests implements Local. It holds the guest records that a syncer has passed on.
type mergedGuests map[string]records.Guest

func (mergedGuests) Info() NodeInfo                                     { return NodeInfo{Protocol: protocol.Current} }
func (mergedGuests) DivergedDisks() map[string][]records.DivergedDisks  { return nil }
func (m mergedGuests) MergeGuestRecord(id string, record records.Guest) { m[id] = record }
func (mergedGuests) AdoptRoster(*records.Roster) error {
	return errors.New("no test sends a newer roster")
}

func (mergedGuests) CommitSetting(context.Context, string, func(records.Setting) (records.Setting, error)) error {
	return errors.New("there is no etcd")
}

// syncNode is a member of a cluster whose syncs need no network.
type syncNode struct {
	*RecordSyncer
	merged mergedGuests
	t      *testing.T
}

func openDB(t *testing.T) *store.DB {
	t.Helper()
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{Schema: records.Schema, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return db
}

// newSyncer returns a syncer that has heard from no node.
func newSyncer(t *testing.T, members *Members, local Local) *RecordSyncer {
	db, log := members.db, slog.New(slog.DiscardHandler)
	fixture := eventstest.NewFixture(t, db)
	monitor, core := NewPeerMonitor(db, fixture.Journal, fixture.Alarms, log), lease.NewDriver(db, boottime.Boot{}, log, members.presence.LastSeen)
	return NewRecordSyncer(db, &LocalNode{db: db}, members, monitor, core, local, log)
}

// newSyncNode returns a member of a pair.
func newSyncNode(t *testing.T, name string) syncNode {
	members, merged := NewMembers(openDB(t), transport.TCP{}, NewPresence(name)), mergedGuests{}
	members.identity = &transport.TLSIdentity{}
	return syncNode{newSyncer(t, members, merged), merged, t}
}

// newGrownSyncNode returns a member of a grown cluster.
func newGrownSyncNode(t *testing.T, name string) syncNode {
	n := newSyncNode(t, name)
	n.members.record.Roster = &records.Roster{Generation: 1, Version: 1}
	return n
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
	for kind, newNode := range map[string]func(*testing.T, string) syncNode{"pair": newSyncNode, "grown": newGrownSyncNode} {
		a, b := newNode(t, "a"), newNode(t, "b")
		for i := range 200 {
			a.putGuest(fmt.Sprint("guest", i), 1)
		}
		a.sync(b)
		a.putGuest("guest7", 2)
		b.putGuest("guest8", 2)
		if changed, idle := a.sync(b), a.sync(b); changed > 3000 || idle > 2000 {
			t.Errorf("%s: two changes took %d bytes, and none took %d", kind, changed, idle)
		}
	}
}

// TestSyncConverges checks that two nodes are equal after each sync, whatever they learned from a third.
func TestSyncConverges(t *testing.T) {
	random, nodes := seedtest.NewRand(), []syncNode{newGrownSyncNode(t, "a"), newGrownSyncNode(t, "b"), newGrownSyncNode(t, "c")}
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

func TestMergeTable(t *testing.T) {
	db := openDB(t)
	at := func(seconds int64, value string) records.Setting {
		return records.Setting{Changed: time.Unix(seconds, 0), Value: []byte(value)}
	}
	type settings = map[string]records.Setting
	isUnwanted := func(records.Setting) bool { return true }
	for _, step := range []struct {
		name                   string
		received               settings
		isUnwanted             func(records.Setting) bool
		wantMerged, wantStored string
	}{
		{"new", settings{"x": at(2, "a"), "y": at(2, "b")}, nil, "map[x:a y:b]", "map[x:a y:b]"},
		{"older or as old", settings{"x": at(1, "c"), "y": at(2, "d")}, nil, "map[]", "map[x:a y:b]"},
		{"newer", settings{"x": at(3, "e")}, nil, "map[x:e]", "map[x:e y:b]"},
		{"new, but unwanted", settings{"x": at(4, "f"), "y": at(1, "g"), "z": at(4, "h")}, isUnwanted, "map[x:f]", "map[x:f y:b]"},
	} {
		merged, stored := map[string]string{}, map[string]string{}
		err := db.Update(func(tx *store.Tx) error {
			newer, err := mergeTable(tx, records.SharedSettings, step.received, step.isUnwanted)
			for key, setting := range newer {
				merged[key] = string(setting.Value)
			}
			rows, listErr := records.SharedSettings.List(tx, "")
			for _, row := range rows {
				stored[row.Key] = string(row.Value.Value)
			}
			return errors.Join(err, listErr)
		})
		if err != nil || fmt.Sprint(merged) != step.wantMerged || fmt.Sprint(stored) != step.wantStored {
			t.Errorf("%s: merged %v and stored %v (%v), want %s and %s", step.name, merged, stored, err, step.wantMerged, step.wantStored)
		}
	}
}

// TestNewerBackupRecordWins checks that the newer backup record wins a merge, even if it is a
// removal.
func TestNewerBackupRecordWins(t *testing.T) {
	x := newSyncNode(t, "a")
	at := func(seconds int, url string) records.BackupCatalogEntry {
		if url == "" {
			return records.BackupCatalogEntry{Changed: time.Unix(int64(seconds), 0), Removed: true}
		}
		return records.BackupCatalogEntry{Changed: time.Unix(int64(seconds), 0), Target: &records.BackupTarget{Name: "nas", URL: url}}
	}
	for _, step := range []struct {
		received records.BackupCatalogEntry
		want     string
	}{{at(2, "dir:/b"), "dir:/b"}, {at(1, "dir:/a"), "dir:/b"}, {at(3, ""), ""}, {at(2, "dir:/b"), ""}, {at(4, "dir:/c"), "dir:/c"}} {
		if err := x.MergeFromPeer("b", SyncMessage{Backups: map[string]records.BackupCatalogEntry{"place/nas": step.received}}); err != nil {
			t.Fatal(err)
		}
		ours, err := x.messageFor("", false)
		if err != nil {
			t.Fatal(err)
		}
		if got := ours.Backups["place/nas"]; got.Removed != (step.want == "") || !got.Removed && got.Target.URL != step.want {
			t.Errorf("after merging %+v: got %+v, want %s", step.received, got, step.want)
		}
	}
}

// TestSettingsSync checks that the latest change, including a removal, wins on both nodes, even
// over a timestamp from a clock that was ahead.
func TestSettingsSync(t *testing.T) {
	node := func() (*RecordSyncer, records.Settings[int]) {
		x := newSyncNode(t, "a")
		return x.RecordSyncer, records.NewSharedSettings[int](x.db, "k", func() {})
	}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	a, onA := node()
	b, onB := node()
	both := func(want string) {
		t.Helper()
		for _, direction := range [][2]*RecordSyncer{{a, b}, {b, a}} {
			message, err := direction[0].messageFor("", false)
			must(err)
			must(direction[1].MergeFromPeer("b", message))
			must(direction[1].MergeFromPeer("b", SyncMessage{})) // a message without settings removes none
		}
		for _, s := range []records.Settings[int]{onA, onB} {
			if all, err := s.All(); err != nil || fmt.Sprint(all) != want {
				t.Errorf("%v, %v; want %s", all, err, want)
			}
		}
	}
	must(onA.Set("x", new(1)))
	must(onB.Set("y", new(2)))
	must(records.NewLocalSettings[int](a.db, "k").Set("own", new(3)))
	both("map[x:1 y:2]")
	must(a.MergeFromPeer("b", SyncMessage{Settings: map[string]records.Setting{"k/y": {Changed: time.Now().Add(time.Hour), Value: []byte{4}}}}))
	both("map[x:1 y:4]")
	must(onB.Set("x", nil))
	must(onB.Set("y", new(5)))
	both("map[y:5]")
}
