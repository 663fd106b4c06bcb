package service

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/vm"
)

// wantStopped checks that a guest is stopped, and that neither this node nor the peer would start it.
func (n *testNode) wantStopped(name string) {
	n.t.Helper()
	v := n.show(name)
	if v.State != string(vm.StateStopped) || v.Run {
		n.t.Errorf("%s is %s with Run=%t, want stopped", name, v.State, v.Run)
	}
	for _, g := range n.leaseStatus().Guests {
		if string(g.Guest) == v.UUID && g.Run {
			n.t.Errorf("the lease record of %s still has Run set", name)
		}
	}
}

func TestStartAndStop(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		n.mustCreate(guestSpec("web", vm.ProtectNone))
		wantRefusal(t, n.do("web", api.Stop), api.Conflict, "already stopped")
		wantRefusal(t, n.do("web", api.Reset), api.Conflict, "vm start web")
		v, err := n.Act(t.Context(), "web", api.Start, api.LifecycleOptions{})
		if err != nil || v.State != string(vm.StateRunning) {
			t.Fatalf("start returned a guest that is %s (%v)", v.State, err)
		}
		wantRefusal(t, n.do("web", api.Start), api.Conflict, "running")
		v, err = n.Act(t.Context(), "web", api.Stop, api.LifecycleOptions{})
		if err != nil || v.State != string(vm.StateStopped) || len(v.Warnings) != 0 {
			t.Fatalf("stop returned a guest that is %s, with the warnings %q (%v)", v.State, v.Warnings, err)
		}
		n.wantStopped("web")
	})
}

// TestOnlyOwnerRunsCommands checks that a node does not act on a guest of its peer.
func TestOnlyOwnerRunsCommands(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.addPeerGuest(guestSpec("db", vm.ProtectRestart))
		for _, err := range []error{
			n.do("db", api.Start), n.do("db", api.Kill), n.set("db", "cpus: 2", true), n.Remove(t.Context(), "db", true),
			errorOf(n.ResizeDisk(t.Context(), "db", "disk0", "1G", true)),
		} {
			wantRefusal(t, err, api.Conflict, "belongs to node b")
		}
	})
}

// TestFailedStartIsUndone checks that a guest whose start the user saw fail does not start later.
func TestFailedStartIsUndone(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		n.mustCreate(guestSpec("web", vm.ProtectNone))
		n.qemu.onLaunch = func() error { return errors.New("no such device") }
		wantRefusal(t, n.do("web", api.Start), api.Failed, "no such device")
		n.wantStopped("web")
		if alarms := n.desk.ActiveAlarmKinds(); len(alarms) != 0 {
			t.Errorf("the alarms %q remain", alarms)
		}
		n.qemu.onLaunch = nil
		mustSucceed(t, n.do("web", api.Start)) // the earlier failure is not reported again
	})
}

// TestStartingGuestHoldsItsMemory checks that memory is promised to a guest from the moment its
// start is admitted.
func TestStartingGuestHoldsItsMemory(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		n.mustCreate(largeGuestSpec("web", vm.ProtectNone))
		n.mustCreate(largeGuestSpec("db", vm.ProtectNone))
		finishStart := n.beginSlowStart("web")
		wantRefusal(t, n.do("db", api.Start), api.Conflict, "--force")
		finishStart()
		n.wantStopped("db")
		v, err := n.Act(t.Context(), "db", api.Start, api.LifecycleOptions{Force: true})
		if err != nil || len(v.Warnings) == 0 {
			t.Errorf("with --force: error %v, warnings %q", err, v.Warnings)
		}
	})
}

// beginSlowStart starts a guest without waiting, as after a failover, and holds up its launch. finish
// lets the launch complete.
func (n *testNode) beginSlowStart(name string) (finish func()) {
	launch := make(chan struct{})
	n.qemu.onLaunch = func() error { <-launch; return nil }
	mustSucceed(n.t, n.orderStart(n.t.Context(), n.Guests.Get(n.show(name).UUID), func() error { return nil }))
	synctest.Wait()
	finish = sync.OnceFunc(func() {
		close(launch)
		synctest.Wait()
	})
	n.t.Cleanup(finish)
	return finish
}

// TestStopOutlastsItsClient checks that a guest that is stopped while it starts does not end up
// running, even if the client disconnects first.
func TestStopOutlastsItsClient(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.mustCreate(guestSpec("web", vm.ProtectNone))
		finishStart := n.beginSlowStart("web")
		ctx, disconnect := context.WithCancel(t.Context())
		var client sync.WaitGroup
		client.Go(func() { _, _ = n.Act(ctx, "web", api.Stop, api.LifecycleOptions{}) })
		synctest.Wait()
		disconnect()
		synctest.Wait()
		finishStart()
		client.Wait()
		n.wantStopped("web")
	})
}

// TestPeerLearnsOfStopFirst checks the order of a stop. If the host died during the shutdown and the
// peer did not know, the peer would restart the guest.
func TestPeerLearnsOfStopFirst(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		id := n.mustRun(guestSpec("web", vm.ProtectNone))
		// A heartbeat tells the peer of the start.
		n.Core.Submit(ha.PeerLink{Up: true})
		synctest.Wait()
		if _, record := n.peer.status(id); !record.Run {
			t.Fatal("the peer's record does not have Run set after the start")
		}
		n.qemu.onPowerButton = func() bool {
			if _, record := n.peer.status(id); record.Run {
				t.Error("the guest was shut down before the peer recorded the stop")
			}
			return true
		}
		mustSucceed(t, n.do("web", api.Stop))
	})
}

// TestStopKillsAfterTimeout checks that a guest gets its full timeout, and that the user learns if it
// may have lost data. An unreachable peer does not prevent the stop.
func TestStopKillsAfterTimeout(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.mustRun(guestSpec("web", vm.ProtectNone))
		n.losePeer()
		var firstPress time.Time
		n.qemu.onPowerButton = func() bool {
			if firstPress.IsZero() {
				firstPress = time.Now()
			}
			return false
		}
		v, err := n.Act(t.Context(), "web", api.Stop, api.LifecycleOptions{Bound: 3 * time.Second})
		if waited := time.Since(firstPress); err != nil || waited != 3*time.Second || len(v.Warnings) != 1 || len(n.logged("guest-stopped-hard")) != 1 {
			t.Errorf("stop waited %v for the guest; error %v, warnings %q", waited, err, v.Warnings)
		}
		n.wantStopped("web")
	})
}

// TestStartWithoutLeaseNeedsPromotion checks that a protected guest does not start while neither
// the peer nor the witness grants its lease, until the user confirms that the peer is off.
func TestStartWithoutLeaseNeedsPromotion(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		mustSucceed(t, errorOf(n.cluster.SetMode(t.Context(), api.ModeChange{Mode: "bias", Bias: "b"})))
		n.losePeer()
		n.mustCreate(guestSpec("web", vm.ProtectRestart))
		n.qemu.onLaunch = func() error { return errors.New("launched") } // fakeQEMU cannot run a protected guest

		wantRefusal(t, errorOf(n.Act(t.Context(), "web", api.Start, api.LifecycleOptions{Force: true})), api.Unsafe, "ha why web")
		n.wantStopped("web")
		wantRefusal(t, errorOf(n.Promote(t.Context(), "web", false)), api.Unsafe, "ha promote web --confirm-peer-off")
		mustSucceed(t, errorOf(n.Promote(t.Context(), "web", true)))
		n.wantStopped("web")
		wantRefusal(t, n.do("web", api.Start), api.Failed, "launched")
		if events := n.logged("promoted-by-hand"); len(events) != 1 {
			t.Errorf("the promotion events are %q, want one", events)
		}
	})
}

// TestPromoteRefusals checks that a guest is not taken from a peer that may still run it.
func TestPromoteRefusals(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.addPeerGuest(guestSpec("db", vm.ProtectRestart))
		wantRefusal(t, errorOf(n.Promote(t.Context(), "db", true)), api.Unsafe, "b is alive")
		n.losePeer()
		wantRefusal(t, errorOf(n.Promote(t.Context(), "db", false)), api.Unsafe, "ha promote db --confirm-peer-off")
		wantRefusal(t, errorOf(n.Promote(t.Context(), "db", true)), api.Conflict, "has no replica")
		if v := n.show("db"); v.Owner != "b" || v.Epoch != 1 {
			t.Errorf("the guest belongs to %s at epoch %d", v.Owner, v.Epoch)
		}
	})
}
