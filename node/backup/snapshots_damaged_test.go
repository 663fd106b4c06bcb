package backup

import (
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/cluster/clustertest"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
)

const damagedKey = "7e69a2e04f052b3282edf7eec624c546"

// withDamage returns a node with one unreadable record and the snapshot "good" of guest web.
func withDamage(t *testing.T) (s *SnapshotManager, goodKey string) {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dir := t.TempDir()
	db := eventstest.OpenDB(t, filepath.Join(dir, "db"))
	t.Cleanup(func() { _ = db.Close() })
	s = &SnapshotManager{
		Commands:   &service.GuestCommands{Node: "a", DB: db, Members: clustertest.Pair(t, db), Guests: &guest.Manager{}, Log: slog.New(slog.DiscardHandler), Journal: eventstest.NewFixture(t, db).Journal},
		LocalStore: snapshot.NewLocalStore(filepath.Join(dir, "snapshots")), Peer: &PeerSnapshotStore{Reachable: func() []string { return nil }},
	}
	_, err := s.LocalStore.Open(t.Context())
	must(err)
	r, err := repository.Open(t.Context(), s.LocalStore.Backend(), repository.Options{})
	must(err)
	w, err := r.BeginSnapshot(t.Context(), nil)
	must(err)
	record, err := json.Marshal(snapshot.Record{ID: "1", VM: "web", Name: "good", Spec: vm.Spec{Name: "web"}})
	must(err)
	good, err := w.Commit(t.Context(), repository.SnapshotDescription{Guest: "web", More: map[string]string{"record": string(record)}})
	must(err)
	must(os.WriteFile(filepath.Join(dir, "snapshots", "snapshots", damagedKey), []byte("junk"), 0o600))
	return s, good.ID
}

// TestRemoveDamagedRecord checks that verify names the record, that rm accepts its key but not a
// good record's key, and that pruning then works again.
func TestRemoveDamagedRecord(t *testing.T) {
	s, good := withDamage(t)
	if err := s.prune(t.Context()); len(snapshot.UnreadableSnapshotKeys(err)) != 1 {
		t.Errorf("prune with the damaged record: %v", err)
	}
	work, err := s.VerifySnapshots(t.Context(), "web", "", func(api.SnapshotProgress) {})
	if err != nil || !strings.Contains(strings.Join(work.Warnings, ""), "rm damaged "+damagedKey) {
		t.Errorf("verify: %q, %v", work.Warnings, err)
	}
	if s.RemoveSnapshot(t.Context(), "damaged", good) == nil {
		t.Error("an intact record was removed as damaged")
	}
	if err := s.RemoveSnapshot(t.Context(), "damaged", damagedKey); err != nil {
		t.Fatal(err)
	}
	if err := s.prune(t.Context()); err != nil || !s.needsPrune.Load() {
		t.Errorf("prune without the damaged record: %v, due %t", err, s.needsPrune.Load())
	}
}

// TestPeerSyncWithDamagedRecord checks that an unreadable record on the peer does not block the
// removal of other copies.
func TestPeerSyncWithDamagedRecord(t *testing.T) {
	s, _ := withDamage(t)
	other, _ := withDamage(t)
	store, err := other.LocalStore.Open(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	s.Peer = &PeerSnapshotStore{Reachable: func() []string { return []string{"b"} }}
	s.Peer.stores.Store("b", store)
	if err := s.RemoveSnapshot(t.Context(), "web", "good"); err != nil {
		t.Fatal(err)
	}
	if left, _ := store.List(t.Context()); len(left) != 0 {
		t.Errorf("the other node still has %s", left[0].Name)
	}
}
