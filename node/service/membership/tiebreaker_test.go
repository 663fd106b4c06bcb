package membership_test

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/fence"
	"vmctl/node/service/agenttest"
	"vmctl/node/task"
	"vmctl/node/transport"
)

// fakeWitness enrols clusters. It casts no votes.
type fakeWitness struct {
	addr, token string
	enrolled    atomic.Int32
}

// startFakeWitness starts a fakeWitness. It must be called outside a synctest bubble.
func startFakeWitness(t *testing.T) *fakeWitness {
	t.Helper()
	cert, key, err := transport.NewWitnessKeyPair("w")
	if err != nil {
		t.Fatal(err)
	}
	keyPair, err := transport.ParseWitnessKeyPair(cert, key)
	if err != nil {
		t.Fatal(err)
	}
	token, err := transport.NewOneTimeToken(transport.WitnessToken, cert)
	if err != nil {
		t.Fatal(err)
	}
	listener := listenLoopback(t)
	w := &fakeWitness{addr: listener.Addr().String(), token: token.String()}
	serveOn(t, listener, transport.WitnessAuthorizer{KeyPair: keyPair}, transport.PurposeEnrol, func(_ context.Context, conn *wire.Conn, _ wire.Hello) {
		_ = transport.ServeCall(conn, &transport.WitnessEnrolRequest{}, func() (any, error) {
			w.enrolled.Add(1)
			return transport.WitnessEnrolReply{Witness: "w"}, nil
		})
	})
	return w
}

func TestAddAndRemoveWitness(t *testing.T) {
	w, other := startFakeWitness(t), startFakeWitness(t)
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		c, ctx := n.Tiebreaker, t.Context()
		joinToken, err := n.Membership.NewToken(ctx)
		n.Must(err)
		n.WantRefusal(errorOf(c.AddWitness(ctx, w.addr, joinToken.Token)), api.Usage, "witness token")
		n.WantRefusal(errorOf(c.AddWitness(ctx, w.addr, other.token)), api.Unsafe, "witness token")
		n.WantRefusal(c.RemoveWitness(ctx), api.NotFound, "witness")

		n.Must(errorOf(c.AddWitness(ctx, w.addr, w.token)))
		shown, err := n.Reporter.Cluster(ctx)
		if err != nil || shown.Mode != "witness" || shown.Witness == nil || shown.Witness.Addr != w.addr || shown.Witness.Name != "w" {
			t.Fatalf("the cluster is %+v with witness %+v (%v)", shown, shown.Witness, err)
		}
		if config, _ := n.Peer.Status(""); config.Mode != ha.ModeWitness {
			t.Errorf("the peer has mode %s", config.Mode)
		}

		n.Must(c.RemoveWitness(ctx))
		if config, _ := n.Peer.Status(""); config.Mode != ha.ModeNone || config.Witness != "" {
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
	w, other := startFakeWitness(t), startFakeWitness(t)
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		c, ctx := n.Tiebreaker, t.Context()
		n.LosePeer()
		n.Must(errorOf(c.AddWitness(ctx, w.addr, w.token))) // allowed without the peer, because the cluster has no tiebreaker yet
		before := n.LeaseStatus().Cluster
		for _, err := range []error{
			c.RemoveWitness(ctx), errorOf(c.AddWitness(ctx, other.addr, other.token)),
			errorOf(c.SetMode(ctx, api.ModeChange{Mode: "none"})), errorOf(c.SetMode(ctx, api.ModeChange{Mode: "bias", Bias: "a"})),
		} {
			n.WantRefusal(err, api.Unsafe, "unreachable")
		}
		if after := n.LeaseStatus().Cluster; after != before {
			t.Errorf("the configuration changed from %+v to %+v", before, after)
		}
		if other.enrolled.Load() != 0 {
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

const fenceCheckPath = "/v1/cluster/fence/check"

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
		n.WantRefusal(setFence(), api.Unreachable, "node b")
		if mode := n.LeaseStatus().Cluster.Mode; mode != ha.ModeNone {
			t.Fatalf("a refused command has set mode %s", mode)
		}

		n.Peer.SetReply(fenceCheckPath, api.FenceCheck{})
		n.Must(setFence())
		if config, _ := n.Peer.Status(""); config.Mode != ha.ModeFence || config.FenceDelay != 7*time.Second {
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
			if raised := slices.Contains(n.Events.ActiveAlarmKinds(), "fence-unverified"); raised != (mode == ha.ModeFence) {
				t.Errorf("in mode %s the alarm is raised: %t", mode, raised)
			}
		}
	})
}

// TestFenceReportsOnlyConfirmedPowerOff checks the result that the lease core gets. A false success
// would let a guest run twice.
func TestFenceReportsOnlyConfirmedPowerOff(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		attachFence(n)
		working := &fence.Device{Agent: filepath.Join(n.StateDir, "fence")}
		n.ConfigureCluster(func(c *ha.ClusterConfig) { c.Mode = ha.ModeFence })
		id := ha.GuestID(n.AddPeerGuest(agenttest.Spec("db", "restart")))
		n.Peer.Step(ha.ReplicaState{Guest: id, Epoch: 1, InSync: true})
		n.Core.Submit(ha.StandbyReplicaReport{Guest: id, Epoch: 1, Ready: true})
		synctest.Wait()
		n.Peer.FallSilent()

		for _, test := range []struct {
			device *fence.Device
			owner  string
		}{{nil, "b"}, {&fence.Device{Agent: filepath.Join(n.StateDir, "missing")}, "b"}, {working, "a"}} {
			var order ha.Fence
			n.Must(n.Core.WithLeaseStateMachine(t.Context(), func(core *ha.LeaseCore) {
				for _, action := range core.Step(core.Status().Now+ha.Time(time.Minute), ha.Tick{}) {
					if fence, ok := action.(ha.Fence); ok {
						order = fence
					}
				}
			}))
			if order.Node != "b" {
				t.Fatalf("the lease core does not fence the lost peer: %+v", n.LeaseStatus())
			}
			n.SetFenceDevice(test.device)
			n.Tiebreaker.FencePeer(t.Context(), order)
			if owner := n.Show("db").Owner; owner != test.owner {
				t.Fatalf("with the device %+v the owner is %s, want %s", test.device, owner, test.owner)
			}
		}
	})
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
		if config, _ := n.Peer.Status(""); config.Lease != 10*time.Second {
			t.Errorf("the peer has a lease of %v", config.Lease)
		}
		// The default lease of 2 s must be sent as zero, because an older release knows no other
		// lease and relays it as zero.
		n.Must(setLease(n, 2))
		if config, _ := n.Peer.Status(""); config.Lease != 0 {
			t.Errorf("the default is sent as %v", config.Lease)
		}
	})
}

// TestShortLeaseNeedsNoWatchdog checks that a lease so short that a watchdog would reset a healthy
// host is accepted only if both nodes are known to have none.
func TestShortLeaseNeedsNoWatchdog(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.WantRefusal(setLease(n, 1), api.Unreachable, "node b")
		n.Peer.SetReply("/v1/status", api.Status{Node: api.Node{Name: "b", Watchdog: "watchdog-b"}})
		n.WantRefusal(setLease(n, 1), api.Conflict, "watchdog-b")
		n.Peer.SetReply("/v1/status", api.Status{Node: api.Node{Name: "b"}})
		n.Watchdog.Device = "watchdog-a"
		n.WantRefusal(setLease(n, 1), api.Conflict, "watchdog-a")
		if lease := n.Core.LeaseDuration(); lease != 2*time.Second {
			t.Errorf("a refused command has set a lease of %v", lease)
		}
		n.Watchdog.Device = ""
		n.Must(setLease(n, 1))
	})
}

// TestLeaseFitsSlowWatchdog checks that the lease cannot be shortened below what a watchdog needs,
// but can always be lengthened.
func TestLeaseFitsSlowWatchdog(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.Peer.SetReply("/v1/status", api.Status{Node: api.Node{Name: "b", Watchdog: "watchdog-b", WatchdogLeaseSeconds: 8}})
		n.Must(setLease(n, 4))
		n.Must(setLease(n, 20))
		n.WantRefusal(setLease(n, 7), api.Conflict, "watchdog-b")
		n.Watchdog.Device, n.Watchdog.MinLease = "watchdog-a", 12*time.Second
		n.WantRefusal(setLease(n, 10), api.Conflict, "watchdog-a")
		n.Must(setLease(n, 12))
	})
}
