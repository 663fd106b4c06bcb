package guest

import (
	"context"
	"errors"
	"strings"
	"testing"

	"vmctl/ha"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
)

// newIdleGuest returns a stopped guest that node a owns, and whose partner is node b.
func newIdleGuest(t *testing.T) *Guest {
	t.Helper()
	g := newTestGuest(t, "a").Guest
	g.SetSeat(0, "b")
	g.FinishLeftoverQEMUCheck()
	return g
}

// TestConflicts checks which conflicts apply to each state of a guest, and that no other does.
func TestConflicts(t *testing.T) {
	t.Parallel()
	type fields = statetest.StateFields
	set := func(change func(*fields)) func(*Guest) { return func(g *Guest) { statetest.SetState(g, change) } }
	conflicts := map[string]Conflict{
		"Frozen": Frozen, "Migrating": Migrating, "MigratingOffline": MigratingOffline, "DisksReserved": DisksReserved,
		"Streaming": Streaming, "InTransition": InTransition, "DisksUnsettled": DisksUnsettled,
	}
	const toPartner, streamed = "it is being migrated to node b", "still being streamed from backup target nas"
	for name, test := range map[string]struct {
		prepare func(*Guest)
		want    map[string]string // the reason by conflict
	}{
		"idle": {func(*Guest) {}, nil},
		"migrating away": {
			set(func(s *fields) { s.Record.Migration = &records.Migration{From: "a"} }),
			map[string]string{"Migrating": toPartner, "InTransition": toPartner},
		},
		"migrated here": {
			set(func(s *fields) { s.Record.Migration = &records.Migration{From: "b"} }),
			map[string]string{"Migrating": "is being finalized", "InTransition": "it is being migrated to node a"},
		},
		"migrated here, but not resumed": {
			set(func(s *fields) { s.Record.Migration, s.Failure = &records.Migration{From: "b"}, "no bridge" }),
			map[string]string{"Migrating": "has not resumed yet: no bridge", "InTransition": "it is being migrated to node a"},
		},
		"starts blocked": {
			func(g *Guest) { g.TryBlockStarts() },
			map[string]string{"MigratingOffline": toPartner, "InTransition": toPartner, "DisksUnsettled": toPartner},
		},
		"disks reserved": {
			func(g *Guest) { g.TryReserveDisks() },
			map[string]string{"DisksReserved": "its disks are in use"},
		},
		"streaming": {
			set(func(s *fields) { s.Record.InstantRestore = &records.InstantRestore{Target: "nas"} }),
			map[string]string{"Streaming": streamed, "InTransition": streamed, "DisksUnsettled": streamed},
		},
		"streamed": {set(func(s *fields) { s.Record.InstantRestore = &records.InstantRestore{Target: "nas", Complete: true} }), nil},
		"memory arriving": {
			set(func(s *fields) { s.Local.PostCopy = &records.IncomingPostCopy{From: "b"} }),
			map[string]string{"InTransition": "its memory is still arriving from node b"},
		},
		"shared storage lost": {
			func(g *Guest) { g.SetDiskHealth(state.DiskHealth{SharedLost: "no answer"}) },
			map[string]string{"InTransition": "it waits for its shared storage: no answer"},
		},
		"failing over": {
			set(func(s *fields) { s.Failover = &ha.TakeOver{Epoch: 1} }),
			map[string]string{"DisksUnsettled": "has not finished"},
		},
		"starting": {
			set(func(s *fields) { s.Record.Run = true }),
			map[string]string{"DisksUnsettled": "still starting"},
		},
		"restoring": {
			set(func(s *fields) { s.Local.Restore = &records.PendingRestore{Name: "monday", Epoch: 1} }),
			map[string]string{"DisksUnsettled": "the restore of snapshot monday is not finished"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			g := newIdleGuest(t)
			test.prepare(g)
			for conflict, check := range conflicts {
				err, want := g.RefuseIf(t.Context(), "change", check), test.want[conflict]
				if want != "" {
					wantRefusal(t, conflict, err, model.Conflict, want)
				} else if err != nil {
					t.Errorf("%s applies: %v", conflict, err)
				}
			}
		})
	}
}

func wantRefusal(t *testing.T, conflict string, err error, code model.Code, reason string) {
	t.Helper()
	var refusal *model.Error
	if !errors.As(err, &refusal) || refusal.Code != code || !strings.HasPrefix(err.Error(), "change web: ") || !strings.Contains(err.Error(), reason) {
		t.Errorf("%s returns %v, want %s: %s", conflict, err, code, reason)
	}
}

func TestDisksAreUnsettledWithoutLease(t *testing.T) {
	t.Parallel()
	g := newIdleGuest(t)
	statetest.SetState(g, func(s *statetest.StateFields) { s.Machine, s.Deadline = &state.Machine{}, 1 })
	wantRefusal(t, "DisksUnsettled", DisksUnsettled(t.Context(), g, "change"), model.Unsafe, "neither node b nor the third vote confirms")
}

func TestRefuseIfReturnsTheFirstConflict(t *testing.T) {
	t.Parallel()
	g := newIdleGuest(t)
	if !g.TryBlockStarts() || !g.TryReserveDisks() {
		t.Fatal("an idle guest cannot be reserved")
	}
	err := g.RefuseIf(t.Context(), "change", Streaming, DisksReserved, MigratingOffline)
	wantRefusal(t, "RefuseIf", err, model.Conflict, "its disks are in use")
}

// TestReservationsAreExclusive checks that each way to claim a guest has one holder at a time.
func TestReservationsAreExclusive(t *testing.T) {
	t.Parallel()
	g := newIdleGuest(t)
	for _, test := range []struct {
		name   string
		begin  func() bool
		end    func()
		isHeld func() bool
	}{
		{"operation", g.TryBeginOperation, g.EndOperation, g.IsBusy},
		{"disks", g.TryReserveDisks, g.ReleaseDisks, g.IsBusy},
		{"disks for background work", func() bool { return g.TryReserveDisksPreemptibly(func() {}) }, g.ReleaseDisks, g.AreDisksReserved},
		{"migration", g.TryBeginMigration, g.EndMigration, g.IsMigrating},
	} {
		if test.isHeld() || !test.begin() {
			t.Fatalf("%s: an idle guest is taken", test.name)
		}
		if test.begin() || !test.isHeld() {
			t.Errorf("%s: a second holder is admitted, or the first does not show", test.name)
		}
		if test.end(); test.isHeld() {
			t.Errorf("%s: the guest stays taken", test.name)
		}
	}
}

// TestBackgroundWorkGivesWay checks that a command cancels what vmctl has started by itself, and waits for it to end.
func TestBackgroundWorkGivesWay(t *testing.T) {
	t.Parallel()
	g := newIdleGuest(t)
	relocating, cancel := context.WithCancel(t.Context())
	defer cancel()
	if !g.TryReserveDisksPreemptibly(cancel) {
		t.Fatal("the disks of an idle guest are reserved")
	}
	context.AfterFunc(relocating, g.ReleaseDisks)
	if !g.TryReserveDisks() {
		t.Error("a background relocation keeps a command off the disks")
	}
	g.ReleaseDisks()

	resync := g.BeginBackgroundResync(t.Context(), func() error { return nil }) // the partner never answers
	if resync == nil || !g.State().MigratingOffline() {
		t.Fatal("the resync of a stopped guest does not block starts")
	}
	result := make(chan error, 1)
	go func() { result <- resync() }()
	if err := g.RefuseIf(t.Context(), "start", MigratingOffline); err != nil {
		t.Errorf("a background resync keeps the guest from starting: %v", err)
	}
	if err := <-result; !errors.Is(err, context.Canceled) {
		t.Errorf("the resync ended with %v", err)
	}
}

// TestPendingRestoreBlocksDiskChanges checks that disks cannot be changed while a restore is
// pending. The next start takes the spec and disks from the restore, which would undo the change.
func TestPendingRestoreBlocksDiskChanges(t *testing.T) {
	fixture := statetest.NewGuest(t, "a")
	statetest.SetState(fixture, func(s *statetest.StateFields) { s.Probed, s.Owner, s.Record.Run = true, "a", false })
	g := &Guest{Guest: fixture.Guest}
	if err := DisksUnsettled(t.Context(), g, "move a disk of"); err != nil {
		t.Fatal(err)
	}
	statetest.SetState(fixture, func(s *statetest.StateFields) {
		s.Local.Restore = &records.PendingRestore{Epoch: s.Epoch, Name: "monday", Memory: true}
	})
	if err := DisksUnsettled(t.Context(), g, "move a disk of"); err == nil || !strings.Contains(err.Error(), "monday") {
		t.Errorf("the disk relocation check returned %v, want an error naming the pending restore", err)
	}
}
