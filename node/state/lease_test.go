package state_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/store/bubbletest"
)

// fakeCore is a lease core that passes replica state requests to a function.
type fakeCore func(ha.ReplicaState)

func (c fakeCore) Submit(e ha.Event) {
	if request, ok := e.(ha.ReplicaState); ok {
		c(request)
	}
}

// TestAttachWaitsForPeer checks that EnableFailoverToReplica succeeds only once the peer knows that its
// replica is in sync. A peer that does not know would not take over, so the guest would be
// unprotected.
func TestAttachWaitsForPeer(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, began := statetest.NewGuest(t, "a"), time.Now()
		core := fakeCore(func(request ha.ReplicaState) {
			time.AfterFunc(2*time.Second, func() { g.ConfirmReplicaState(request.Epoch, request.Request, request.InSync) })
		})
		if err := g.EnableFailoverToReplica(t.Context(), core); err != nil || time.Since(began) != 2*time.Second {
			t.Errorf("AttachReplica returned after %v, want the peer's 2s delay: %v", time.Since(began), err)
		}
		if err := g.EnableFailoverToReplica(t.Context(), fakeCore(func(ha.ReplicaState) {})); err == nil || time.Since(began) > time.Minute {
			t.Errorf("with a silent peer AttachReplica returned after %v: %v, want an error within a minute", time.Since(began), err)
		}
	})
}

// TestOutdatedDuringAttach checks that EnableFailoverToReplica fails if the replica becomes outdated before
// the peer has confirmed.
func TestOutdatedDuringAttach(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := statetest.NewGuest(t, "a")
		outdating := fakeCore(func(ha.ReplicaState) { go g.OutdatePeerReplicaAsync(fakeCore(func(ha.ReplicaState) {})) })
		if err := g.EnableFailoverToReplica(t.Context(), outdating); err == nil {
			t.Error("AttachReplica succeeded although the replica was outdated meanwhile")
		}
	})
}

// TestLateAnswer checks that the answer to an earlier request is not taken as the answer to the
// latest one. Otherwise the guest could make unreplicated writes while the replica is eligible for
// failover.
func TestLateAnswer(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, requests := statetest.NewGuest(t, "a"), []bool(nil)
		core := fakeCore(func(request ha.ReplicaState) {
			requests = append(requests, request.InSync)
			g.ConfirmReplicaState(request.Epoch, request.Request, !request.InSync)
			g.ConfirmReplicaState(request.Epoch, request.Request, request.InSync)
		})
		silent := fakeCore(func(ha.ReplicaState) {})
		g.OutdatePeerReplicaAsync(silent)
		go func() { _ = g.EnableFailoverToReplica(t.Context(), silent) }()
		synctest.Wait()
		g.ConfirmReplicaState(1, 0, false) // the late answer to OutdatePeerReplicaAsync
		statetest.SetStateWithoutWaking(g, func(s *statetest.StateFields) {
			if s.Detached {
				t.Error("a late reply marked the replica detached while it is being attached")
			}
		})
		if err := g.OutdatePeerReplica(t.Context(), core); err != nil || len(requests) != 1 || requests[0] {
			t.Errorf("the lease core received the requests %v, want one detach: %v", requests, err)
		}
	})
}

// TestAnswerFromBeforeResync checks that the confirmation of an outdated replica no longer counts once the
// replica has been reported in sync. The lease core has yet to pass that report on, and the peer could then take over.
func TestAnswerFromBeforeResync(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, requests := statetest.NewGuest(t, "a"), make(chan ha.ReplicaState, 4)
		core := fakeCore(func(request ha.ReplicaState) { requests <- request })
		answerNext := func() (isOutdated bool) {
			request := <-requests
			g.ConfirmReplicaState(request.Epoch, request.Request, request.InSync)
			return g.State().IsReplicaOutdatedConfirmed()
		}
		g.OutdatePeerReplicaAsync(core)
		if err := g.EnableFailoverToReplica(t.Context(), core); err == nil {
			t.Fatal("the replica is in sync without an answer")
		}
		g.OutdatePeerReplicaAsync(core)
		g.OutdatePeerReplicaAsync(core)
		if first, second := answerNext(), answerNext(); first || second {
			t.Fatal("the replica counts as outdated, although the peer may still learn that it is in sync")
		}
		if !answerNext() {
			t.Error("repeating a request has voided its answer")
		}
	})
}

// TestOutdatingEndsWithTheOwnership checks that nobody waits for an answer that the lease core gives only to the owner.
// The caller may hold the step lock, which every command on the guest needs.
func TestOutdatingEndsWithTheOwnership(t *testing.T) {
	cases := map[string]struct{ before, meanwhile func(*statetest.Guest) }{
		"lost before":    {before: func(g *statetest.Guest) { g.SetOwner("b", 2) }},
		"lost meanwhile": {meanwhile: func(g *statetest.Guest) { g.SetOwner("b", 2) }},
		"lost and back": {meanwhile: func(g *statetest.Guest) {
			g.SetOwner("b", 2)
			g.TakeOver(ha.TakeOver{Epoch: 3})
		}},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			bubbletest.Test(t, func(t *testing.T) {
				g := statetest.NewGuest(t, "a")
				if c.before != nil {
					c.before(g)
				}
				core := fakeCore(func(ha.ReplicaState) {
					if c.meanwhile != nil {
						c.meanwhile(g)
					}
				})

				ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
				defer cancel()
				err := g.OutdatePeerReplica(ctx, core)
				if !errors.Is(err, state.ErrNotOwned) {
					t.Errorf("OutdatePeerReplica returned %v, want ErrNotOwned", err)
				}
			})
		})
	}
}
