package guest

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/model"
	"vmctl/node/operation"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/store/bubbletest"
	"vmctl/vm/guard"
)

func admit(t *testing.T, g *Guest, kind operation.Kind) *Operation {
	t.Helper()
	_, op, err := g.Operations.admit(t.Context(), Command{Kind: kind, Attempt: "change", Params: operation.RestoreParams{Snapshot: "monday"}})
	if err != nil {
		t.Fatal(err)
	}
	return op
}

// request asks for an admission in the background, and returns once the request waits or has its answer.
func request(ctx context.Context, g *Guest, kind operation.Kind) <-chan error {
	answer := make(chan error, 1)
	go func() {
		_, _, err := g.Operations.admit(ctx, Command{Kind: kind, Attempt: "change"})
		answer <- err
	}()
	synctest.Wait()
	return answer
}

// protectedByVoters stands in for the lease core, which runs outside the bubble.
type protectedByVoters struct{}

func (protectedByVoters) isWantedByVoters() bool { return true }

func (protectedByVoters) hasTiebreaker() bool { return true }

// silentPartner confirms a change only if its replica becomes outdated in time.
type silentPartner struct{ guest *state.Guest }

func (p silentPartner) confirmChange(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	return p.guest.Await(ctx, func(now *state.State) bool { return now.IsReplicaOutdatedConfirmed() })
}

// inBubble runs a test with an idle guest and a fake clock.
func inBubble(t *testing.T, test func(*testing.T, *Guest)) {
	g := newIdleGuest(t)
	g.Operations.lease = protectedByVoters{}
	bubbletest.Test(t, func(t *testing.T) {
		g.WakeWaiters() // replaces the channel that waiters block on with one of the bubble
		test(t, g)
	})
}

func TestARequestWaitsForABriefOperation(t *testing.T) {
	inBubble(t, func(t *testing.T, g *Guest) {
		first, waitsFor := admit(t, g, operation.AddDisk), make(chan string, 2)
		answer := request(operation.WithJob(t.Context(), operation.Job{ID: "second", OnWait: func(reason string) { waitsFor <- reason }}), g, operation.Rename)
		if reason := <-waitsFor; len(answer) > 0 || !strings.Contains(reason, first.Header().ID) {
			t.Fatalf("the request has %d answers, and is %q", len(answer), reason)
		}
		first.end()
		if <-answer != nil {
			t.Error("the request is refused after the operation has ended")
		}
	})
}

func TestAWaitingRequestDoesNotFollowTheGuest(t *testing.T) {
	inBubble(t, func(t *testing.T, g *Guest) {
		first := admit(t, g, operation.Change)
		answer := request(t.Context(), g, operation.Change)
		g.SetOwner("b", 9)
		wantRefusal(t, "Admit", <-answer, model.Conflict, "it belongs to node b now")
		if err := first.Store(); err == nil || g.State().Record().Epoch == 9 {
			t.Errorf("a former owner has written the record of its successor: %v", err)
		}
	})
}

func TestALongOperationRefusesByName(t *testing.T) {
	t.Parallel()
	g := newIdleGuest(t)
	restore := admit(t, g, operation.Restore)
	_, _, err := g.Operations.admit(t.Context(), Command{Kind: operation.Change, Attempt: "change"})
	wantRefusal(t, "Admit", err, model.Conflict, "it is being restored from snapshot monday (job "+restore.Header().ID)
	if !g.Activity().IsBusy() {
		t.Error("a guest that is being restored is not busy")
	}
}

func TestAnInterruptedOperationKeepsItsResources(t *testing.T) {
	inBubble(t, func(t *testing.T, g *Guest) {
		statetest.SetState(g, func(s *statetest.StateFields) {
			s.Record.Operations = operation.List{{ID: "earlier", Kind: operation.RemoveDisk, Disk: "data"}}
		})
		began := time.Now()
		wantRefusal(t, "Admit", <-request(t.Context(), g, operation.AddDisk), model.Conflict, "disk data is being removed (job earlier)")
		if waited := time.Since(began); waited != settleTimeout {
			t.Errorf("the request has waited for %v", waited)
		}
	})
}

// TestBackgroundWorkGivesWay checks that a command cancels what vmctl has started by itself, and waits for it to end.
func TestBackgroundWorkGivesWay(t *testing.T) {
	t.Parallel()
	g := newIdleGuest(t)
	copying, background, err := g.Operations.admit(t.Context(), Command{Kind: operation.ReturnDisk})
	if err != nil {
		t.Fatal(err)
	}
	context.AfterFunc(copying, func() { background.end() })
	snapshot := admit(t, g, operation.Snapshot)
	if g.Replica.BeginBackgroundResync(t.Context(), func() error { return nil }) != nil {
		t.Fatal("background work begins beside a command")
	}
	snapshot.end()

	resync := g.Replica.BeginBackgroundResync(t.Context(), func() error { return nil }) // the partner never answers
	if resync == nil || !g.State().MigratingOffline() {
		t.Fatal("the resync of a stopped guest does not block starts")
	}
	result := make(chan error, 1)
	go func() { result <- resync() }()
	if admit(t, g, operation.Start); g.State().MigratingOffline() {
		t.Error("a background resync keeps the guest from starting")
	}
	if err := <-result; !errors.Is(err, context.Canceled) {
		t.Errorf("the resync ended with %v", err)
	}
}

func TestALongStepLetsTheGuestGo(t *testing.T) {
	t.Parallel()
	g := newIdleGuest(t)
	op := admit(t, g, operation.AddDisk)
	g.steps.Lock()
	defer g.steps.Unlock()
	err := op.WithoutLock("change", func() error {
		if !g.steps.TryLock() {
			return errors.New("a stop or a switchover would wait for the step")
		}
		defer g.steps.Unlock()
		g.SetOwner("b", 9)
		return nil
	})
	wantRefusal(t, "WithoutLock", err, model.Conflict, "it belongs to node b now")
}

// TestNoSuccessThatAFailoverUndoes ends a change of a running guest while its partner does not answer.
func TestNoSuccessThatAFailoverUndoes(t *testing.T) {
	for what, c := range map[string]struct {
		outcome  func(*statetest.StateFields)
		succeeds bool
	}{
		"the replica is outdated": {func(s *statetest.StateFields) { s.Detached = true }, true},
		"the lease has expired":   {func(s *statetest.StateFields) { s.Deadline = 1 }, false},
		"nothing happens":         {func(*statetest.StateFields) {}, false},
		"the partner has won":     {func(s *statetest.StateFields) { s.Owner, s.Epoch, s.Machine = "b", 2, nil }, false},
	} {
		inBubble(t, func(t *testing.T, g *Guest) {
			statetest.SetState(g, func(s *statetest.StateFields) { s.Machine, s.Deadline = &state.Machine{}, guard.NoLeaseDeadline })
			op := admit(t, g, operation.GrowDisk)
			op.replica = silentPartner{g.Guest}
			err := op.Store()
			if err != nil {
				t.Fatal(err)
			}
			time.AfterFunc(time.Second, func() { statetest.SetState(g, c.outcome) })
			op.finish(&err)
			if (err == nil) != c.succeeds {
				t.Errorf("%s: the command's error is %v", what, err)
			}
		})
	}
}

func TestDoEndsAnOperationAsItsKindSays(t *testing.T) {
	t.Parallel()
	failure := errors.New("a step has failed")
	for kind, staysStored := range map[operation.Kind]bool{operation.Restore: false, operation.Change: false, operation.Remove: true} {
		g := newIdleGuest(t)
		err := g.Do(t.Context(), Command{Kind: kind}, func(_ context.Context, op *Operation) error {
			return errors.Join(op.Store(), failure)
		})
		if !errors.Is(err, failure) {
			t.Errorf("%s: the command's error is %v", kind, err)
		}

		holders := g.Activity().Holders
		isLeft := len(holders) == 1 && holders[0].IsUnattended
		if isLeft != staysStored || (len(holders) > 0) != staysStored {
			t.Errorf("%s leaves the operations %+v", kind, holders)
		}
	}
}

func TestDoChecksConflictsInItsStep(t *testing.T) {
	t.Parallel()
	g := newIdleGuest(t)
	refusal := errors.New("it is in the way")
	conflict := func(context.Context, *Guest, string) error {
		if g.TryStep(func() {}) || !g.Activity().HasKind(operation.GrowDisk) {
			t.Error("the conflict is checked before the admission or the step")
		}
		return refusal
	}

	command := Command{Kind: operation.GrowDisk, RefuseIf: []Conflict{conflict}, InOneStep: true}
	err := g.Do(t.Context(), command, func(context.Context, *Operation) error { return errors.New("the command has run") })
	if !errors.Is(err, refusal) || g.Activity().IsBusy() {
		t.Errorf("the error is %v, and the activity %+v", err, g.Activity())
	}
}
