package replication

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
	"vmctl/node/state/statetest"
	"vmctl/vm"
)

// confirmingCore is a fake lease core that immediately confirms each change of the replica's state.
type confirmingCore struct{ guest *state.Guest }

func (d confirmingCore) Submit(event ha.Event) {
	if update, ok := event.(ha.ReplicaState); ok {
		go d.guest.ConfirmReplicaState(update.Epoch, update.Request, update.InSync)
	}
}

// resyncingPeer is a reachable fake peer. It calls begun when a resync is about to start, then
// fails.
type resyncingPeer struct {
	statetest.FakePeers
	begun func()
}

func (c *resyncingPeer) SyncWith(context.Context, string) error {
	c.begun()
	return errors.New("cut off")
}

// TestOutputUnbufferedDuringResync checks that output is not buffered during a resync, which may
// take hours, unless `degraded: hold` is set. No failover can roll the guest back while the replica
// is outdated.
func TestOutputUnbufferedDuringResync(t *testing.T) {
	for degraded, want := range map[string]bool{vm.DegradedSendOutput: true, vm.DegradedBlockOutput: false} {
		t.Run(degraded, func(t *testing.T) {
			s := newTestPrimary(t)
			s.host.Runner.Core = confirmingCore{s.guest}
			protector, err := checkpoint.NewProtector(checkpoint.ProtectorConfig{Log: slog.New(slog.DiscardHandler)})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = protector.Close() })
			statetest.SetState(s.guest, func(now *statetest.StateFields) {
				now.Protector, now.Record.Spec.Protection = protector, vm.Protection{Level: vm.ProtectFT, Degraded: degraded}
			})
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			defer cancel()
			var opened, reached bool
			s.host.Peers = &resyncingPeer{begun: func() { opened, reached = s.Output.isOpen(), true; cancel() }}
			s.runProtected(ctx, &state.Machine{Epoch: 1})
			if !reached || opened != want {
				t.Errorf("gate open: %t, want %t; peer reached: %t", opened, want, reached)
			}
			statetest.SetState(s.guest, func(now *statetest.StateFields) { now.Record.Spec.Protection.Degraded = vm.DegradedBlockOutput })
			if s.Output.onReplicaOutdated(1); s.Output.isOpen() {
				t.Error("the gate is open despite degraded=hold")
			}
		})
	}
}

// TestStaleOutdatedStateDoesNotOpenGate checks that onReplicaOutdated does not let packets pass
// unbuffered when it races with a replica that becomes in sync.
func TestStaleOutdatedStateDoesNotOpenGate(t *testing.T) {
	s := newTestPrimary(t)
	for range 20_000 {
		statetest.SetStateWithoutWaking(s.guest, func(now *statetest.StateFields) { now.Detached, now.Epoch = true, 1 })
		done := make(chan struct{})
		go func() { defer close(done); s.Output.onReplicaOutdated(1) }()
		if _, err := s.Output.StartBuffering(t.Context()); err != nil {
			t.Fatal(err)
		}
		statetest.SetStateWithoutWaking(s.guest, func(now *statetest.StateFields) { now.Detached = false })
		s.Output.onDisconnected() // the link is lost while the replica is in sync
		if <-done; s.Output.isOpen() {
			t.Fatal("the gate is open, want output buffered")
		}
	}
}
