package service

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/fence"
	"vmctl/node/task"
)

func TestSetModeRefusals(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		mustSucceed(t, errorOf(n.cluster.Init(t.Context(), "shop")))
		for change, code := range map[api.ModeChange]api.Code{
			{Mode: "majority"}: api.Usage, {Mode: "witness"}: api.Usage, {Mode: "bias"}: api.Usage, {Mode: "bias", Bias: "b"}: api.Usage,
			{Mode: "bias", Bias: "a"}: api.Conflict, {Mode: "fence"}: api.Conflict,
		} {
			wantRefusal(t, errorOf(n.cluster.SetMode(t.Context(), change)), code, change.Mode)
		}
	})
}

// TestTiebreakerStaysWhilePeerIsLost checks that the tiebreaker cannot be changed while it still has
// to decide where the guests of an unreachable peer run.
func TestTiebreakerStaysWhilePeerIsLost(t *testing.T) {
	w, other := startFakeWitness(t), startFakeWitness(t)
	withPair(t, func(t *testing.T, n *testNode) {
		c, ctx := n.cluster, t.Context()
		n.losePeer()
		mustSucceed(t, errorOf(c.AddWitness(ctx, w.addr, w.token))) // allowed without the peer, because the cluster has no tiebreaker yet
		before := n.leaseStatus().Cluster
		for _, err := range []error{
			c.RemoveWitness(ctx), errorOf(c.AddWitness(ctx, other.addr, other.token)),
			errorOf(c.SetMode(ctx, api.ModeChange{Mode: "none"})), errorOf(c.SetMode(ctx, api.ModeChange{Mode: "bias", Bias: "a"})),
		} {
			wantRefusal(t, err, api.Unsafe, "unreachable")
		}
		if after := n.leaseStatus().Cluster; after != before {
			t.Errorf("the configuration changed from %+v to %+v", before, after)
		}
		if other.enrolled.Load() != 0 {
			t.Error("the refused command has used up the witness's token")
		}
	})
}

// attachFence gives the node a fencing device. setPower sets what the device reports, ON or OFF;
// with any other value it is broken. The device's off action sets OFF.
func (n *testNode) attachFence() (setPower func(string)) {
	n.cluster.Fence = &fence.Device{Agent: n.writeScript("fence", `read -r action
case $action in
action=metadata) echo '<agent><actions><action name="off"/><action name="status"/><action name="reboot"/></actions></agent>';;
action=off) echo OFF >"$0.power";;
action=status) read -r power <"$0.power"; echo "Status: $power"; case $power in ON) exit 0;; OFF) exit 2;; *) exit 1;; esac;;
esac
`)}
	setPower = func(power string) {
		mustSucceed(n.t, os.WriteFile(filepath.Join(n.dir, "fence.power"), []byte(power+"\n"), 0o600))
	}
	setPower("ON")
	return setPower
}

const fenceCheckPath = "/v1/cluster/fence/check"

// TestFenceModeNeedsBothDevices checks that mode fence is accepted only if each node can power off
// the other.
func TestFenceModeNeedsBothDevices(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		setFence := func() error {
			return errorOf(n.cluster.SetMode(t.Context(), api.ModeChange{Mode: "fence", DelaySeconds: 7}))
		}
		wantRefusal(t, setFence(), api.Conflict, "no fencing device")
		n.cluster.Fence = &fence.Device{Agent: filepath.Join(n.dir, "missing")}
		wantRefusal(t, setFence(), api.Failed, "not installed")
		setPower := n.attachFence()
		setPower("OFF") // the peer sends heartbeats, so a device that reports OFF controls another machine
		wantRefusal(t, setFence(), api.Failed, "another machine")
		setPower("ON")
		wantRefusal(t, setFence(), api.Unreachable, "node b")
		if mode := n.leaseStatus().Cluster.Mode; mode != ha.ModeNone {
			t.Fatalf("a refused command has set mode %s", mode)
		}

		n.peer.setReply(fenceCheckPath, api.FenceCheck{})
		mustSucceed(t, setFence())
		if config, _ := n.peer.status(""); config.Mode != ha.ModeFence || config.FenceDelay != 7*time.Second {
			t.Errorf("the peer has %+v", config)
		}
		shown, err := n.cluster.SetMode(t.Context(), api.ModeChange{Mode: "bias", Bias: "b"})
		if err != nil || shown.Bias != "b" || shown.FenceDelaySeconds != 0 {
			t.Errorf("after a change to mode bias the cluster is %+v (%v)", shown, err)
		}
	})
}

// TestBrokenFenceRaisesAlarm checks that a broken device is reported before it is needed, and only
// while the cluster relies on it.
func TestBrokenFenceRaisesAlarm(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.attachFence()("broken")
		defer task.Start(t.Context(), n.cluster.WatchFenceDevice)()
		for _, mode := range []ha.TiebreakerMode{ha.ModeNone, ha.ModeFence, ha.ModeNone} {
			mustSucceed(t, n.cluster.configure(t.Context(), func(c *ha.ClusterConfig) { c.Mode = mode }))
			<-time.After(time.Second)
			synctest.Wait()
			if raised := slices.Contains(n.desk.ActiveAlarmKinds(), "fence-unverified"); raised != (mode == ha.ModeFence) {
				t.Errorf("in mode %s the alarm is raised: %t", mode, raised)
			}
		}
	})
}

// TestFenceReportsOnlyConfirmedPowerOff checks the result that the lease core gets. A false success
// would let a guest run twice.
func TestFenceReportsOnlyConfirmedPowerOff(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.attachFence()
		working := n.cluster.Fence
		mustSucceed(t, n.cluster.configure(t.Context(), func(c *ha.ClusterConfig) { c.Mode = ha.ModeFence }))
		id := ha.GuestID(n.addPeerGuest(guestSpec("db", "restart")))
		n.peer.step(ha.ReplicaState{Guest: id, Epoch: 1, InSync: true})
		n.Core.Submit(ha.StandbyReplicaReport{Guest: id, Epoch: 1, Ready: true})
		synctest.Wait()
		n.peer.setCore(nil)

		for _, test := range []struct {
			device *fence.Device
			owner  string
		}{{nil, "b"}, {&fence.Device{Agent: filepath.Join(n.dir, "missing")}, "b"}, {working, "a"}} {
			var order ha.Fence
			mustSucceed(t, n.Core.WithLeaseStateMachine(t.Context(), func(core *ha.LeaseCore) {
				for _, action := range core.Step(core.Status().Now+ha.Time(time.Minute), ha.Tick{}) {
					if fence, ok := action.(ha.Fence); ok {
						order = fence
					}
				}
			}))
			if order.Node != "b" {
				t.Fatalf("the lease core does not fence the lost peer: %+v", n.leaseStatus())
			}
			n.cluster.Fence = test.device
			n.cluster.FencePeer(t.Context(), order)
			if owner := n.show("db").Owner; owner != test.owner {
				t.Fatalf("with the device %+v the owner is %s, want %s", test.device, owner, test.owner)
			}
		}
	})
}
