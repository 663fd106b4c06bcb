package service

import (
	"context"
	"testing"
	"time"

	"vmctl/node/api"
)

func (n *testNode) setLease(seconds float64) error {
	return errorOf(n.cluster.SetLease(n.t.Context(), api.LeaseChange{Seconds: seconds}))
}

func TestSetLease(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		for _, seconds := range []float64{-1, 0, 0.4, 31} {
			wantRefusal(t, n.setLease(seconds), api.Usage, "lease")
		}
		shown, err := n.cluster.SetLease(t.Context(), api.LeaseChange{Seconds: 10})
		if err != nil || shown.LeaseSeconds != 10 || shown.TakeoverSeconds <= 10 {
			t.Errorf("the cluster is %+v (%v), want a lease of 10 s and a later failover", shown, err)
		}
		if config, _ := n.peer.status(""); config.Lease != 10*time.Second {
			t.Errorf("the peer has a lease of %v", config.Lease)
		}
		// The default lease of 2 s must be sent as zero, because an older release knows no other
		// lease and relays it as zero.
		mustSucceed(t, n.setLease(2))
		if config, _ := n.peer.status(""); config.Lease != 0 {
			t.Errorf("the default is sent as %v", config.Lease)
		}
	})
}

// TestShortLeaseNeedsNoWatchdog checks that a lease so short that a watchdog would reset a healthy
// host is accepted only if both nodes are known to have none.
func TestShortLeaseNeedsNoWatchdog(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		wantRefusal(t, n.setLease(1), api.Unreachable, "node b")
		n.peer.setReply("/v1/status", api.Status{Node: api.Node{Name: "b", Watchdog: "watchdog-b"}})
		wantRefusal(t, n.setLease(1), api.Conflict, "watchdog-b")
		n.peer.setReply("/v1/status", api.Status{Node: api.Node{Name: "b"}})
		device := "watchdog-a"
		n.cluster.Watchdog = func(context.Context) string { return device }
		wantRefusal(t, n.setLease(1), api.Conflict, "watchdog-a")
		if lease := n.Core.LeaseDuration(); lease != 2*time.Second {
			t.Errorf("a refused command has set a lease of %v", lease)
		}
		device = ""
		mustSucceed(t, n.setLease(1))
	})
}

// TestLeaseFitsSlowWatchdog checks that the lease cannot be shortened below what a watchdog needs,
// but can always be lengthened.
func TestLeaseFitsSlowWatchdog(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.peer.setReply("/v1/status", api.Status{Node: api.Node{Name: "b", Watchdog: "watchdog-b", WatchdogLeaseSeconds: 8}})
		mustSucceed(t, n.setLease(4))
		mustSucceed(t, n.setLease(20))
		wantRefusal(t, n.setLease(7), api.Conflict, "watchdog-b")
		n.cluster.NodeStatus = func() api.Node { return api.Node{Name: "a", Watchdog: "watchdog-a", WatchdogLeaseSeconds: 12} }
		wantRefusal(t, n.setLease(10), api.Conflict, "watchdog-a")
		mustSucceed(t, n.setLease(12))
	})
}
