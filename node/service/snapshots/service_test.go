package snapshots

import (
	"context"
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/store/shmtest"
	"vmctl/vm/specs"
)

func TestMain(m *testing.M) { os.Exit(shmtest.RunTestsOnTmpfs(m)) }

// newService returns the Service of an agent that has just started on h.
func newService(h *snapshotstest.Host) *Service {
	return New(NewStores(h.Base, h.DB, h.Local), h, "")
}

// localRemotes stands for other nodes that answer. It holds their stores, by node.
type localRemotes map[string]*snapshot.Store

func (l localRemotes) reachable() []string { return slices.Sorted(maps.Keys(l)) }

func (l localRemotes) open(_ context.Context, node string) (*snapshot.Store, error) {
	return l[node], nil
}

// TestEarlySnapshotHint checks that a snapshot requested before the firmware has set up the display
// fails with a hint to retry.
func TestEarlySnapshotHint(t *testing.T) {
	if apiErr := api.AsError(snapshotError("take a snapshot of web", checkpoint.ErrCaptureNotReady)); !strings.Contains(apiErr.Hint, "try again") {
		t.Errorf("%+v", apiErr)
	}
}

const damagedKey = "7e69a2e04f052b3282edf7eec624c546"

// withDamage returns a node with one unreadable record and the snapshot "good" of guest web.
func withDamage(t *testing.T) (s *Service, goodKey string) {
	t.Helper()
	h := snapshotstest.NewPairedHost(t)
	s = newService(h)
	_, err := s.Local.Open(t.Context())
	h.Must(err)
	r, err := repository.Open(t.Context(), s.Local.Backend(), repository.Options{})
	h.Must(err)
	w, err := r.BeginSnapshot(t.Context(), nil)
	h.Must(err)
	record, err := json.Marshal(snapshot.Record{ID: "1", VM: "web", Name: "good", Spec: specs.Spec{Name: "web"}})
	h.Must(err)
	good, err := w.Commit(t.Context(), repository.SnapshotDescription{Guest: "web", More: map[string]string{"record": string(record)}})
	h.Must(err)
	h.Must(os.WriteFile(filepath.Join(h.StateDir, "snapshots", "snapshots", damagedKey), []byte("junk"), 0o600))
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

// TestPeerSyncWithDamagedRecord checks that an unreadable record on the partner does not block the
// removal of other copies.
func TestPeerSyncWithDamagedRecord(t *testing.T) {
	s, _ := withDamage(t)
	other, _ := withDamage(t)
	store, err := other.Local.Open(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	s.remotes = localRemotes{"b": store}
	if err := s.RemoveSnapshot(t.Context(), "web", "good"); err != nil {
		t.Fatal(err)
	}
	if left, _ := store.List(t.Context()); len(left) != 0 {
		t.Errorf("the other node still has %s", left[0].Name)
	}
}

// TestRemovalDuringTheCopy removes a snapshot whose copy on the partner is about to be committed.
func TestRemovalDuringTheCopy(t *testing.T) {
	h, partner := snapshotstest.NewPairedHost(t), snapshotstest.NewHost(t)
	h.AddGuest("web")
	snap, s := h.Snapshot("web", "one", []byte("data")), newService(h)
	store, err := partner.Local.Open(t.Context())
	h.Must(err)
	s.remotes = localRemotes{"b": store}

	s.syncMu.Lock()
	h.Must(s.RemoveSnapshot(t.Context(), "web", "one"))
	partner.Snapshot("web", "one", []byte("data"))
	h.Must(s.markCopied(snap.ID, 0))
	s.syncMu.Unlock()

	h.Must(s.syncCopies(t.Context()))
	if left, _ := store.List(t.Context()); len(left) != 0 {
		t.Errorf("the removed snapshot %s has come back", left[0].Name)
	}
}

func TestSnapshotThatHasArrivedTwice(t *testing.T) {
	h := snapshotstest.NewHost(t)
	h.AddGuest("web")
	h.Snapshot("web", "one", []byte("data"))
	h.Snapshot("web", "one", []byte("data"))
	s := newService(h)
	h.Must(s.RemoveSnapshot(t.Context(), "web", "one"))
	if left, err := s.list(t.Context()); len(left) != 0 || err != nil {
		t.Errorf("%d snapshots are left; error: %v", len(left), err)
	}
}
