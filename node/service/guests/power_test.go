package guests_test

import (
	"context"
	"encoding/json"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// wantStopped checks that a guest is stopped, and that neither this node nor the peer would start it.
func wantStopped(n *agenttest.Agent, name string) {
	n.T.Helper()
	v := n.Show(name)
	if v.State != string(vm.StateStopped) || v.Run {
		n.T.Errorf("%s is %s with Run=%t, want stopped", name, v.State, v.Run)
	}
	for _, g := range n.LeaseStatus().Guests {
		if string(g.Guest) == v.UUID && g.Run {
			n.T.Errorf("the lease record of %s still has Run set", name)
		}
	}
}

func TestStartAndStop(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		n.WantRefusal(n.Do("web", api.Stop), api.Conflict, "already stopped")
		n.WantRefusal(n.Do("web", api.Reset), api.Conflict, "vm start web")
		v, err := n.Power.Act(t.Context(), "web", api.Start, api.LifecycleOptions{})
		if err != nil || v.State != string(vm.StateRunning) {
			t.Fatalf("start returned a guest that is %s (%v)", v.State, err)
		}
		n.WantRefusal(n.Do("web", api.Start), api.Conflict, "running")
		v, err = n.Power.Act(t.Context(), "web", api.Stop, api.LifecycleOptions{})
		if err != nil || v.State != string(vm.StateStopped) || len(v.Warnings) != 0 {
			t.Fatalf("stop returned a guest that is %s, with the warnings %q (%v)", v.State, v.Warnings, err)
		}
		wantStopped(n, "web")
	})
}

// TestOnlyOwnerRunsCommands checks that a node does not act on a guest of its peer.
func TestOnlyOwnerRunsCommands(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.AddPeerGuest(agenttest.Spec("db", specs.ProtectRestart))
		for _, err := range []error{
			n.Do("db", api.Start), n.Do("db", api.Kill), n.Set("db", "cpus: 2", true), n.Remover.Remove(t.Context(), "db", true),
			errorOf(n.Disks.ResizeDisk(t.Context(), "db", "disk0", "1G", true)),
		} {
			n.WantRefusal(err, api.Conflict, "belongs to node b")
		}
	})
}

func TestNewGuestThatDoesNotStartRemains(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.QEMU.OnLaunch = func() error { return errors.New("no such device") }
		spec, err := json.Marshal(agenttest.Spec("web", specs.ProtectNone))
		n.Must(err)

		_, err = n.Client.CreateAndStart(t.Context(), spec)
		n.WantRefusal(err, api.Failed, "no such device")
		n.WantRefusal(err, api.Failed, "The guest web was created: `vmctl vm start web` tries to start it again, `vmctl vm rm web` removes it.")
		wantStopped(n, "web")
	})
}

// TestFailedStartIsUndone checks that a guest whose start the user saw fail does not start later.
func TestFailedStartIsUndone(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		n.QEMU.OnLaunch = func() error { return errors.New("no such device") }
		n.WantRefusal(n.Do("web", api.Start), api.Failed, "no such device")
		wantStopped(n, "web")
		if alarms := n.ActiveAlarmKinds(); len(alarms) != 0 {
			t.Errorf("the alarms %q remain", alarms)
		}
		n.QEMU.OnLaunch = nil
		n.Must(n.Do("web", api.Start)) // the earlier failure is not reported again
	})
}

// TestStartingGuestHoldsItsMemory checks that memory is promised to a guest from the moment its
// start is admitted.
func TestStartingGuestHoldsItsMemory(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.LargeSpec("web", specs.ProtectNone))
		n.MustCreate(agenttest.LargeSpec("db", specs.ProtectNone))
		finishStart := beginSlowStart(n, "web")
		n.WantRefusal(n.Do("db", api.Start), api.Conflict, "--force")
		finishStart()
		wantStopped(n, "db")
		v, err := n.Power.Act(t.Context(), "db", api.Start, api.LifecycleOptions{Force: true})
		if err != nil || len(v.Warnings) == 0 {
			t.Errorf("with --force: error %v, warnings %q", err, v.Warnings)
		}
	})
}

// beginSlowStart starts a guest without waiting, as after a failover, and holds up its launch. finish
// lets the launch complete.
func beginSlowStart(n *agenttest.Agent, name string) (finish func()) {
	launch := make(chan struct{})
	n.QEMU.OnLaunch = func() error { <-launch; return nil }
	g := n.Guests.Get(n.Show(name).UUID)
	n.Planner.Submit(scheduler.UserRequestedStart{ID: ha.GuestID(g.ID)})
	n.Must(g.Power.SetShouldRun(n.T.Context(), true))
	synctest.Wait()
	finish = sync.OnceFunc(func() {
		close(launch)
		synctest.Wait()
	})
	n.T.Cleanup(finish)
	return finish
}

// TestStopOutlastsItsClient checks that a guest that is stopped while it starts does not end up
// running, even if the client disconnects first.
func TestStopOutlastsItsClient(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		finishStart := beginSlowStart(n, "web")
		ctx, disconnect := context.WithCancel(t.Context())
		var client sync.WaitGroup
		client.Go(func() { _, _ = n.Power.Act(ctx, "web", api.Stop, api.LifecycleOptions{}) })
		synctest.Wait()
		disconnect()
		synctest.Wait()
		finishStart()
		client.Wait()
		wantStopped(n, "web")
	})
}

// TestPeerLearnsOfStopFirst checks the order of a stop. If the host died during the shutdown and the
// peer did not know, the peer would restart the guest.
func TestPeerLearnsOfStopFirst(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		id := n.MustRun(agenttest.Spec("web", specs.ProtectNone))
		// A heartbeat tells the peer of the start.
		n.Core.Submit(ha.PeerLink{Up: true})
		synctest.Wait()
		if _, record := n.Peer.LeaseRecord(id); !record.Run {
			t.Fatal("the peer's record does not have Run set after the start")
		}
		n.QEMU.OnPowerButton = func() bool {
			if _, record := n.Peer.LeaseRecord(id); record.Run {
				t.Error("the guest was shut down before the peer recorded the stop")
			}
			return true
		}
		n.Must(n.Do("web", api.Stop))
	})
}

// TestStopKillsAfterTimeout checks that a guest gets its full timeout, and that the user learns if it
// may have lost data. An unreachable peer does not prevent the stop.
func TestStopKillsAfterTimeout(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustRun(agenttest.Spec("web", specs.ProtectNone))
		n.LosePeer()
		var firstPress time.Time
		n.QEMU.OnPowerButton = func() bool {
			if firstPress.IsZero() {
				firstPress = time.Now()
			}
			return false
		}
		v, err := n.Power.Act(t.Context(), "web", api.Stop, api.LifecycleOptions{Bound: 3 * time.Second})
		if waited := time.Since(firstPress); err != nil || waited != 3*time.Second || len(v.Warnings) != 1 || len(n.Logged("guest-stopped-hard")) != 1 {
			t.Errorf("stop waited %v for the guest; error %v, warnings %q", waited, err, v.Warnings)
		}
		wantStopped(n, "web")
	})
}

// TestStartWithoutLeaseNeedsPromotion checks that a protected guest does not start while neither
// the peer nor the witness grants its lease, until the user confirms that the peer is off.
func TestStartWithoutLeaseNeedsPromotion(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.Must(errorOf(n.Tiebreaker.SetMode(t.Context(), api.ModeChange{Mode: "bias", Bias: "b"})))
		n.LosePeer()
		n.MustCreate(agenttest.Spec("web", specs.ProtectRestart))
		n.QEMU.OnLaunch = func() error { return errors.New("launched") } // fakeQEMU cannot run a protected guest

		n.WantRefusal(errorOf(n.Power.Act(t.Context(), "web", api.Start, api.LifecycleOptions{Force: true})), api.Unsafe, "ha why web")
		wantStopped(n, "web")
		n.WantRefusal(errorOf(n.Power.Promote(t.Context(), "web", false)), api.Unsafe, "ha promote web --confirm-peer-off")
		n.Must(errorOf(n.Power.Promote(t.Context(), "web", true)))
		wantStopped(n, "web")
		n.WantRefusal(n.Do("web", api.Start), api.Failed, "launched")
		if events := n.Logged("promoted-by-hand"); len(events) != 1 {
			t.Errorf("the promotion events are %q, want one", events)
		}
	})
}

// TestPromoteRefusals checks that a guest is not taken from a peer that may still run it.
func TestPromoteRefusals(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		id := n.AddPeerGuest(agenttest.Spec("db", specs.ProtectRestart))
		n.WantRefusal(errorOf(n.Power.Promote(t.Context(), "db", true)), api.Unsafe, "b is alive")
		n.LosePeer()
		n.ForgetReplica(id)
		n.WantRefusal(errorOf(n.Power.Promote(t.Context(), "db", false)), api.Unsafe, "ha promote db --confirm-peer-off")
		n.WantRefusal(errorOf(n.Power.Promote(t.Context(), "db", true)), api.Conflict, "has no replica")
		if v := n.Show("db"); v.Owner != "b" || v.Epoch != 1 {
			t.Errorf("the guest belongs to %s at epoch %d", v.Owner, v.Epoch)
		}
	})
}
