package guest

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/ha/scheduler"
	"vmctl/migrate/postcopy"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
)

// TestNoPlannerEventsAfterRemoval checks that a guest's removal is the last event that the planner
// receives about it.
func TestNoPlannerEventsAfterRemoval(t *testing.T) {
	t.Parallel()
	g := newTestGuest(t, "a")
	g.MarkRemoved()
	g.reconcile(t.Context(), func(*Guest) {})
	g.SetAlarmText("one that was about it")
	if last := g.planned.events[len(g.planned.events)-1]; last != (scheduler.GuestRemoved{ID: "11111111-2222-4333-8444-555555555555"}) {
		t.Errorf("the last planner event is %+v, want GuestRemoved", last)
	}
}

// TestRemovalEndsOwnerRole checks that a guest does not keep running here after the peer reports
// its removal.
func TestRemovalEndsOwnerRole(t *testing.T) {
	t.Parallel()
	g := newTestGuest(t, "a")
	statetest.SetState(g, func(s *statetest.StateFields) { s.Machine = &state.Machine{} })
	role, end := g.roleContext(t.Context(), true)
	defer end()
	g.MarkRemoved()
	select {
	case <-role.Done():
		if context.Cause(role) != errYielded {
			t.Errorf("the owner role ended with cause %v", context.Cause(role))
		}
	case <-time.After(5 * time.Second):
		t.Error("the owner role did not end")
	}
}

// TestRemovedGuestIsHiddenBeforeCleanup checks that commands do not find a guest between the peer's
// report of its removal and the exit of its standby QEMU.
func TestRemovedGuestIsHiddenBeforeCleanup(t *testing.T) {
	t.Parallel()
	g := newTestGuest(t, "b")
	manager := NewManager(g.host.NodeDeps) // not running, so the cleanup never starts
	manager.Add(g.Guest)
	if _, err := manager.Lookup(g.Name()); err != nil {
		t.Fatal(err)
	}
	record := g.State().Record()
	record.Removed, record.Version = true, record.Version+1
	manager.MergeRecord(g.ID, record)
	if list := manager.List(); len(list) != 0 {
		t.Errorf("List returns %d guests after the removal", len(list))
	}
	for _, key := range []string{g.Name(), g.ID} {
		if _, err := manager.Lookup(key); err == nil {
			t.Errorf("Lookup(%q) finds the removed guest", key)
		}
	}
}

// TestLateRecordDoesNotRestoreRemovedGuest delivers the record from before a removal after the removal's own.
func TestLateRecordDoesNotRestoreRemovedGuest(t *testing.T) {
	t.Parallel()
	g := newTestGuest(t, "b")
	late := g.State().Record()
	if err := g.Removal.Remove(); err != nil {
		t.Fatal(err)
	}
	manager := NewManager(g.host.NodeDeps)
	if manager.MergeRecord(g.ID, late); len(manager.List()) != 0 {
		t.Error("the removed guest is listed again")
	}
}

func TestRemovalFreesPostCopyMemory(t *testing.T) {
	t.Parallel()
	g := newTestGuest(t, "b")
	ram, store := filepath.Join(g.host.RAMDir, "ram"), postcopy.SourceRAMFileStore{Dir: g.host.RAMDir}
	token := strings.Repeat("a", 32)
	if err := errors.Join(os.WriteFile(ram, nil, 0o600), store.Stage(g.ID, token, ram), store.Commit(g.ID, token), g.Removal.Remove()); err != nil {
		t.Fatal(err)
	}
	g.reconcile(t.Context(), func(*Guest) {})
	if _, err := store.Open(g.ID, token, false); !errors.Is(err, postcopy.ErrGone) {
		t.Errorf("the memory of the removed guest is still there (error: %v)", err)
	}
}
