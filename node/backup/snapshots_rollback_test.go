package backup

import (
	"encoding/json"
	"path/filepath"
	"testing"
	"time"

	"vmctl/node/cluster/clustertest"
	"vmctl/node/events/eventstest"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// TestCrashAfterRestore checks that a rollback does not return to a state that a restore has
// discarded.
func TestCrashAfterRestore(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	db := eventstest.OpenDB(t, filepath.Join(t.TempDir(), "db"))
	defer db.Close()
	s := &SnapshotManager{
		Commands:   &service.GuestCommands{Node: "a", DB: db, Members: clustertest.Pair(t, db), Guests: guest.NewManager(&guest.NodeDeps{})},
		LocalStore: snapshot.NewLocalStore(t.TempDir()), Peer: &PeerSnapshotStore{Reachable: func() []string { return nil }},
	}
	r, err := repository.Init(t.Context(), s.LocalStore.Backend(), repository.Options{})
	must(err)
	var before []string
	for i, name := range []string{"good", "before-restore-of-mine", "before-restore-20261224-103015", "before-restore-20261224-103015-2"} {
		w, err := r.BeginSnapshot(t.Context(), nil)
		must(err)
		record, err := json.Marshal(snapshot.Record{ID: name, VM: "web", Name: name, Memory: true, Before: before})
		must(err)
		_, err = w.Commit(t.Context(), repository.SnapshotDescription{Time: time.Unix(int64(i), 0), More: map[string]string{"record": string(record)}})
		must(err)
		before = append([]string{name}, before...)
	}
	for want, ancestors := range map[string][]string{"good": {"good"}, "before-restore-of-mine": nil} {
		if id, err := s.rollbackSnapshot(t.Context(), "web", ancestors, time.Time{}); err != nil || id != want {
			t.Errorf("a guest with ancestors %v rolls back to %s: %v", ancestors, id, err)
		}
	}
}
