package membership_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/fence"
	"vmctl/node/service/agenttest"
	"vmctl/node/task"
)

func TestAddAndRemoveWitness(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		w, other := n.Site.StartWitness("w"), n.Site.StartWitness("other")
		c, ctx := n.Tiebreaker, t.Context()
		joinToken, err := n.Membership.NewToken(ctx)
		n.Must(err)
		n.WantRefusal(errorOf(c.AddWitness(ctx, w.Addr, joinToken.Token)), api.Usage, "witness token")
		n.WantRefusal(errorOf(c.AddWitness(ctx, w.Addr, other.Token())), api.Unsafe, "witness token")
		n.WantRefusal(c.RemoveWitness(ctx), api.NotFound, "witness")

		n.Must(errorOf(c.AddWitness(ctx, w.Addr, w.Token())))
		shown, err := n.Reporter.Cluster(ctx)
		if err != nil || shown.Mode != "witness" || shown.Witness == nil || shown.Witness.Addr != w.Addr || shown.Witness.Name != "w" {
			t.Fatalf("the cluster is %+v with witness %+v (%v)", shown, shown.Witness, err)
		}
		if config, _ := n.Peer.LeaseRecord(""); config.Mode != ha.ModeWitness {
			t.Errorf("the peer has mode %s", config.Mode)
		}

		n.Must(c.RemoveWitness(ctx))
		if config, _ := n.Peer.LeaseRecord(""); config.Mode != ha.ModeNone || config.Witness != "" {
			t.Errorf("after the removal the peer has %+v", config)
		}
		if !slices.ContainsFunc(n.Logged("witness-removed"), func(m string) bool { return strings.Contains(m, "failover") }) {
			t.Error("no event reports that automatic failover is disabled")
		}
	})
}

func TestSetModeRefusals(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.Must(errorOf(n.Membership.Init(t.Context(), "shop")))
		for change, code := range map[api.ModeChange]api.Code{
			{Mode: "majority"}: api.Usage, {Mode: "witness"}: api.Usage, {Mode: "bias"}: api.Usage, {Mode: "bias", Bias: "b"}: api.Usage,
			{Mode: "bias", Bias: "a"}: api.Conflict, {Mode: "fence"}: api.Conflict,
		} {
			n.WantRefusal(errorOf(n.Tiebreaker.SetMode(t.Context(), change)), code, change.Mode)
		}
	})
}

// TestTiebreakerStaysWhilePeerIsLost checks that the tiebreaker cannot be changed while it still has
// to decide where the guests of an unreachable peer run.
func TestTiebreakerStaysWhilePeerIsLost(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		w, other := n.Site.StartWitness("w"), n.Site.StartWitness("other")
		c, ctx := n.Tiebreaker, t.Context()
		n.LosePeer()
		n.Must(errorOf(c.AddWitness(ctx, w.Addr, w.Token()))) // allowed without the peer, because the cluster has no tiebreaker yet
		before, unused := n.LeaseStatus().Cluster, other.Token()
		for _, err := range []error{
			c.RemoveWitness(ctx), errorOf(c.AddWitness(ctx, other.Addr, other.Token())),
			errorOf(c.SetMode(ctx, api.ModeChange{Mode: "none"})), errorOf(c.SetMode(ctx, api.ModeChange{Mode: "bias", Bias: "a"})),
		} {
			n.WantRefusal(err, api.Unsafe, "unreachable")
		}
		if after := n.LeaseStatus().Cluster; after != before {
			t.Errorf("the configuration changed from %+v to %+v", before, after)
		}
		if other.Token() != unused {
			t.Error("the refused command has used up the witness's token")
		}
	})
}

// attachFence gives the node a fencing device. setPower sets what the device reports, ON or OFF;
// with any other value it is broken. The device's off action sets OFF.
func attachFence(n *agenttest.Agent) (setPower func(string)) {
	n.SetFenceDevice(&fence.Device{Agent: n.WriteScript("fence", `read -r action
case $action in
action=metadata) echo '<agent><actions><action name="off"/><action name="status"/><action name="reboot"/></actions></agent>';;
action=off) echo OFF >"$0.power";;
action=status) read -r power <"$0.power"; echo "Status: $power"; case $power in ON) exit 0;; OFF) exit 2;; *) exit 1;; esac;;
esac
`)})
	setPower = func(power string) {
		n.Must(os.WriteFile(filepath.Join(n.StateDir, "fence.power"), []byte(power+"\n"), 0o600))
	}
	setPower("ON")
	return setPower
}

// TestFenceModeNeedsBothDevices checks that mode fence is accepted only if each node can power off
// the other.
func TestFenceModeNeedsBothDevices(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		setFence := func() error {
			return errorOf(n.Tiebreaker.SetMode(t.Context(), api.ModeChange{Mode: "fence", DelaySeconds: 7}))
		}
		n.WantRefusal(setFence(), api.Conflict, "no fencing device")
		n.SetFenceDevice(&fence.Device{Agent: filepath.Join(n.StateDir, "missing")})
		n.WantRefusal(setFence(), api.Failed, "not installed")
		setPower := attachFence(n)
		setPower("OFF") // the peer sends heartbeats, so a device that reports OFF controls another machine
		n.WantRefusal(setFence(), api.Failed, "another machine")
		setPower("ON")
		n.WantRefusal(setFence(), api.Conflict, "node b")
		attachFence(n.Peer)
		n.Site.Inject(agenttest.AgentKill, "b")
		n.WantRefusal(setFence(), api.Unreachable, "node b")
		if mode := n.LeaseStatus().Cluster.Mode; mode != ha.ModeNone {
			t.Fatalf("a refused command has set mode %s", mode)
		}

		n.Peer.Restart()
		time.Sleep(time.Second)
		n.Must(setFence())
		if config, _ := n.Peer.LeaseRecord(""); config.Mode != ha.ModeFence || config.FenceDelay != 7*time.Second {
			t.Errorf("the peer has %+v", config)
		}
		shown, err := n.Tiebreaker.SetMode(t.Context(), api.ModeChange{Mode: "bias", Bias: "b"})
		if err != nil || shown.Bias != "b" || shown.FenceDelaySeconds != 0 {
			t.Errorf("after a change to mode bias the cluster is %+v (%v)", shown, err)
		}
	})
}

// TestBrokenFenceRaisesAlarm checks that a broken device is reported before it is needed, and only
// while the cluster relies on it.
func TestBrokenFenceRaisesAlarm(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		attachFence(n)("broken")
		defer task.Start(t.Context(), n.Tiebreaker.WatchFenceDevice)()
		for _, mode := range []ha.TiebreakerMode{ha.ModeNone, ha.ModeFence, ha.ModeNone} {
			n.ConfigureCluster(func(c *ha.ClusterConfig) { c.Mode = mode })
			<-time.After(time.Second)
			synctest.Wait()
			if raised := slices.Contains(n.ActiveAlarmKinds(), "fence-unverified"); raised != (mode == ha.ModeFence) {
				t.Errorf("in mode %s the alarm is raised: %t", mode, raised)
			}
		}
	})
}

// TestFenceReportsOnlyConfirmedPowerOff checks the result that the lease core gets. A false success
// would let a guest run twice.
func TestFenceReportsOnlyConfirmedPowerOff(t *testing.T) {
	for device, want := range map[string]string{"": "b", "missing": "b", "fence": "a"} {
		agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
			attachFence(n)
			if device == "" {
				n.SetFenceDevice(nil)
			} else {
				n.SetFenceDevice(&fence.Device{Agent: filepath.Join(n.StateDir, device)})
			}
			n.ConfigureCluster(func(c *ha.ClusterConfig) { c.Mode = ha.ModeFence })
			n.AddPeerGuest(agenttest.Spec("db", "restart"))
			time.Sleep(time.Second)

			n.LosePeer()
			if owner := n.Show("db").Owner; owner != want {
				t.Errorf("with the device %q the owner is %s, want %s", device, owner, want)
			}
			if failures := n.Logged("fence-failed"); (len(failures) > 0) != (want == "b") {
				t.Errorf("with the device %q the failures are %q", device, failures)
			}
		})
	}
}

func setLease(n *agenttest.Agent, seconds float64) error {
	return errorOf(n.Tiebreaker.SetLease(n.T.Context(), api.LeaseChange{Seconds: seconds}))
}

func TestSetLease(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		for _, seconds := range []float64{-1, 0, 0.4, 31} {
			n.WantRefusal(setLease(n, seconds), api.Usage, "lease")
		}
		shown, err := n.Tiebreaker.SetLease(t.Context(), api.LeaseChange{Seconds: 10})
		if err != nil || shown.LeaseSeconds != 10 || shown.TakeoverSeconds <= 10 {
			t.Errorf("the cluster is %+v (%v), want a lease of 10 s and a later failover", shown, err)
		}
		time.Sleep(5 * time.Second) // for the next heartbeat
		if config, _ := n.Peer.LeaseRecord(""); config.Lease != 10*time.Second {
			t.Errorf("the peer has a lease of %v", config.Lease)
		}
		// The default lease of 2 s must be sent as zero.
		n.Must(setLease(n, 2))
		time.Sleep(5 * time.Second)
		if config, _ := n.Peer.LeaseRecord(""); config.Lease != 0 {
			t.Errorf("the default is sent as %v", config.Lease)
		}
	})
}

// TestShortLeaseNeedsNoWatchdog checks that a lease so short that a watchdog would reset a healthy
// host is accepted only if both nodes are known to have none.
func TestShortLeaseNeedsNoWatchdog(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.Site.Inject(agenttest.AgentKill, "b")
		n.WantRefusal(setLease(n, 1), api.Unreachable, "node b")
		n.Peer.Watchdog.Set("watchdog-b", 0)
		n.Peer.Restart()
		time.Sleep(time.Second)
		n.WantRefusal(setLease(n, 1), api.Conflict, "watchdog-b")
		n.Peer.Watchdog.Set("", 0)
		n.Watchdog.Set("watchdog-a", 0)
		n.WantRefusal(setLease(n, 1), api.Conflict, "watchdog-a")
		if lease := n.Core.LeaseDuration(); lease != 2*time.Second {
			t.Errorf("a refused command has set a lease of %v", lease)
		}
		n.Watchdog.Set("", 0)
		n.Must(setLease(n, 1))
	})
}

// TestLeaseFitsSlowWatchdog checks that the lease cannot be shortened below what a watchdog needs,
// but can always be lengthened.
func TestLeaseFitsSlowWatchdog(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.Peer.Watchdog.Set("watchdog-b", 8*time.Second)
		n.Must(setLease(n, 4))
		n.Must(setLease(n, 20))
		n.WantRefusal(setLease(n, 7), api.Conflict, "watchdog-b")
		n.Watchdog.Set("watchdog-a", 12*time.Second)
		n.WantRefusal(setLease(n, 10), api.Conflict, "watchdog-a")
		n.Must(setLease(n, 12))
	})
}
