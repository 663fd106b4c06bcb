package guest

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm"
	"vmctl/vm/guard"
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
		"Frozen": Frozen, "Disks": InUse(operation.Disks), "Placement": InUse(operation.Placement), "Streaming": Streaming,
		"InTransition": InTransition, "DisksUnsettled": DisksUnsettled, "RestorePending": RestorePending,
	}
	const migrating, streamed = "it is being migrated", "still being streamed from backup target nas"
	for name, test := range map[string]struct {
		prepare func(*Guest)
		want    map[string]string // the reason by conflict
	}{
		"idle": {func(*Guest) {}, nil},
		"migrating": {
			set(func(s *fields) { s.Record.Migration = &records.Migration{From: "a"} }),
			map[string]string{"Disks": migrating, "Placement": migrating},
		},
		"being captured": {
			func(g *Guest) { admit(t, g, operation.Snapshot) },
			map[string]string{"Disks": "it is being captured"},
		},
		"waiting for the step lock": {func(g *Guest) { admit(t, g, operation.AddDisk) }, nil},
		"streaming": {
			set(func(s *fields) { s.Record.InstantRestore = &records.InstantRestore{Target: "nas"} }),
			map[string]string{"Streaming": streamed, "Disks": streamed, "Placement": streamed},
		},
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
			map[string]string{"DisksUnsettled": "the restore of snapshot monday is not finished", "RestorePending": "monday"},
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
	wantRefusal(t, "DisksUnsettled", DisksUnsettled(t.Context(), g, "change"), model.Unsafe, "neither node b nor the witness confirms")
}

type thawedGuard struct{ vm.Guard }

func (thawedGuard) Status(context.Context) (guard.Status, error) { return guard.Status{}, nil }

func TestCommandsWaitForAdoptedMirrors(t *testing.T) {
	for what, c := range map[string]struct {
		outcome func(*statetest.StateFields)
		want    time.Duration
	}{
		"the link is up":          {func(s *statetest.StateFields) { s.Phase = state.Synced }, time.Second},
		"the replica is outdated": {func(s *statetest.StateFields) { s.Detached = true }, time.Second},
		"nothing happens":         {func(*statetest.StateFields) {}, adoptionPatience},
	} {
		inBubble(t, func(t *testing.T, g *Guest) {
			began := time.Now()
			m := &state.Machine{Machine: vm.NewMachine(vm.Platform{Log: g.Log}, g.Spec(), g.Layout, thawedGuard{}), AdoptedAt: began}
			statetest.SetState(g, func(s *statetest.StateFields) { s.Machine, s.Deadline = m, guard.NoLeaseDeadline })
			time.AfterFunc(time.Second, func() { statetest.SetState(g, c.outcome) })
			if err := g.RefuseIf(t.Context(), "change", InTransition, Frozen); err != nil || time.Since(began) != c.want {
				t.Errorf("%s: a command waits for %v, want %v; error: %v", what, time.Since(began), c.want, err)
			}
		})
	}
}

func TestRefuseIfReturnsTheFirstConflict(t *testing.T) {
	t.Parallel()
	g := newIdleGuest(t)
	admit(t, g, operation.Migrate)
	admit(t, g, operation.Snapshot)
	err := g.RefuseIf(t.Context(), "change", Streaming, InUse(operation.Disks), InUse(operation.Placement))
	wantRefusal(t, "RefuseIf", err, model.Conflict, "it is being captured")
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
