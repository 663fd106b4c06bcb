package replication

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/state"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
)

// confirmingCore is a fake lease core that immediately confirms each change of the replica's state.
type deciding struct{ guest *state.Guest }

func (d deciding) Tell(event ha.Event) {
	if said, ok := event.(ha.ReplicaState); ok {
		go d.guest.ReplicaDecided(said.Epoch, said.InSync)
	}
}

// resyncingPeer is a reachable fake peer. It calls begun when a resync is about to start, then
// fails.
type comparing struct {
	silentPeer
	begun func()
}

func (c *comparing) Compare(context.Context) error {
	c.begun()
	return errors.New("cut off")
}

// TestOutputUnbufferedDuringResync checks that output is not buffered during a resync, which may
// take hours, unless `degraded: hold` is set. No failover can roll the guest back while the replica
// is outdated.
func TestHeardWhileReplicaIsMadeAnew(t *testing.T) {
	for degraded, want := range map[string]bool{vm.DegradedRun: true, vm.DegradedHold: false} {
		t.Run(degraded, func(t *testing.T) {
			s := newSide(t)
			s.host.Runner.Core = deciding{s.guest}
			protector, err := checkpoint.NewProtector(checkpoint.ProtectorConfig{Log: slog.New(slog.DiscardHandler)})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = protector.Close() })
			s.guest.Change(func(now *state.State) {
				now.Protector, now.Record.Spec.Protection = protector, vm.Protection{Level: vm.ProtectFT, Degraded: degraded}
			})
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			var opened, reached bool
			s.host.Peer = &comparing{begun: func() { opened, reached = s.Output.opened(), true; cancel() }}
			s.protectWhile(ctx, &state.Machine{Epoch: 1})
			if !reached || opened != want {
				t.Errorf("what it sends leaves: %t, want %t; the peer was reached: %t", opened, want, reached)
			}
			s.guest.Change(func(now *state.State) { now.Record.Spec.Protection.Degraded = vm.DegradedHold })
			if s.Output.outdated(1); s.Output.opened() {
				t.Error("its user wants nothing to leave, and it does")
			}
		})
	}
}

// TestStaleOutdatedStateDoesNotOpenGate checks that onReplicaOutdated does not open the gate when
// it races with a replica that becomes in sync.
func TestHeldSinceReplicaCounts(t *testing.T) {
	s := newSide(t)
	for range 20_000 {
		s.guest.Note(func(now *state.State) { now.Detached, now.Epoch = true, 1 })
		done := make(chan struct{})
		go func() { defer close(done); s.Output.outdated(1) }()
		if _, err := s.Output.Hold(t.Context()); err != nil {
			t.Fatal(err)
		}
		s.guest.Note(func(now *state.State) { now.Detached = false })
		s.Output.unlink() // the link is lost while the replica is in sync
		if <-done; s.Output.opened() {
			t.Fatal("what the guest sends leaves")
		}
	}
}
