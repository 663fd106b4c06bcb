package service

import (
	"context"
	"errors"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/lease"
)

// fenceCheckInterval is how often the fencing device is tested, so that a broken device is noticed
// before it is needed.
const fenceCheckInterval = 10 * time.Minute

// FencePeer powers off the peer and reports the result to the lease core.
func (c *Cluster) FencePeer(ctx context.Context, order ha.Fence) {
	result := ha.Fenced{ID: order.ID, Err: "this node has no fencing device in its config file"}
	if device := c.Fence; device != nil {
		c.Journal.Record(events.Alarm, "fencing", "", fmt.Sprintf("%s is unreachable: powering it off with %s", order.Node, device.Agent))
		err := device.PowerOff(ctx, c.Log)
		if ctx.Err() != nil {
			return // the next agent orders its own fence operation
		}
		result.OK, result.Err = err == nil, ""
		if err != nil {
			result.Err = err.Error()
		}
	}
	if result.OK {
		c.Journal.Record(events.Warning, "fenced", "", fmt.Sprintf("%s is off, as %s confirmed", order.Node, c.Fence.Agent))
	}
	c.Core.Submit(result)
}

// CheckFence queries the peer's power state through this node's fencing device, without changing
// it.
func (c *Cluster) CheckFence(ctx context.Context) (api.FenceCheck, error) {
	check := api.FenceCheck{Node: c.Node}
	other, _ := c.Members.Peer()
	device := c.Fence
	if other.Name == "" {
		return check, api.Errorf(api.Conflict, "check the fencing device: node %s has no peer", c.Node).WithHint("See `vmctl cluster join --help`.")
	}
	if device == nil {
		return check, api.Errorf(api.Conflict, "check the fencing device: node %s has no fencing device for its peer", c.Node).
			WithHint("Add a section `fence:` to the config file of that node (see the example there), then restart its agent.")
	}
	check.Agent, check.Peer = device.Agent, other.Name
	power, err := device.QueryPowerState(ctx, c.Log)
	if errors.Is(err, fence.ErrAgentMissing) {
		return check, api.Errorf(api.Failed, "the fence agent %s is not installed on node %s", device.Agent, c.Node).
			WithHint("Install the package fence-agents there, or correct `agent` in the section `fence:` of its config file.")
	}
	if err != nil {
		return check, api.Errorf(api.Failed, "the fencing device of node %s does not report whether %s is on: %v", c.Node, other.Name, err)
	}
	check.Power = power.String()
	if power == fence.PowerOff && c.Core.IsReachable(other.Name) {
		return check, api.Errorf(api.Failed, "the fencing device of node %s says that %s is off, but that node is on: the device belongs to another machine", c.Node, other.Name)
	}
	return check, nil
}

// WatchFenceDevice raises an alarm while the mode is fence and this node's fencing device fails its
// check.
func (c *Cluster) WatchFenceDevice(ctx context.Context) {
	const kind = "fence-unverified"
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	var checked time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		var mode ha.TiebreakerMode
		if c.Core.WithLeaseStateMachine(ctx, func(c *ha.LeaseCore) { mode = c.Status().Cluster.Mode }) != nil {
			return
		}
		if mode != ha.ModeFence {
			c.Alarms.RaiseOrClear(kind, "", false, "")
			checked = time.Time{}
			continue
		}
		if time.Since(checked) < fenceCheckInterval {
			continue
		}
		_, err := c.CheckFence(ctx)
		if ctx.Err() != nil {
			return
		}
		checked = time.Now()
		text := ""
		if err != nil {
			text = err.Error()
		}
		c.Alarms.RaiseOrClear(kind, "", err != nil, text)
	}
}

// SetMode changes the tiebreaker, which decides where guests run when the nodes cannot reach each
// other.
func (c *Cluster) SetMode(ctx context.Context, change api.ModeChange) (api.Cluster, error) {
	other, paired := c.Members.Peer()
	mode := ha.TiebreakerMode(change.Mode)
	switch {
	case c.Members.Identity() == nil:
		return api.Cluster{}, cluster.NotInClusterError("set the mode " + change.Mode)
	case c.Members.IsGrown():
		return api.Cluster{}, api.Errorf(api.Conflict, "set the mode %s: in a grown cluster, the nodes cast each other's third votes", mode).WithHint("See `vmctl cluster shrink --help`.")
	case mode == ha.ModeWitness:
		return api.Cluster{}, api.Errorf(api.Usage, "set the mode witness: add a witness instead").
			WithHint("Use `vmctl witness add ADDR:PORT --token TOKEN`.")
	case mode != ha.ModeNone && mode != ha.ModeFence && mode != ha.ModePreferredNode:
		return api.Cluster{}, api.Errorf(api.Usage, "set the mode %q: use none, fence or bias", change.Mode)
	case mode == ha.ModePreferredNode && change.Bias != c.Node && (change.Bias != other.Name || !paired):
		return api.Cluster{}, api.Errorf(api.Usage, "set the mode bias: %q is not one of the two nodes", change.Bias).WithHint("Name the node with --bias NODE.")
	case mode != ha.ModeNone && !paired:
		return api.Cluster{}, api.Errorf(api.Conflict, "set the mode %s: this node has no peer yet", mode).WithHint("See `vmctl cluster join`.")
	}
	if err := c.checkTiebreakerChange(ctx, "set the mode "+change.Mode); err != nil {
		return api.Cluster{}, err
	}
	if mode == ha.ModeFence {
		if err := c.checkBothFences(ctx, other.Name); err != nil {
			return api.Cluster{}, err
		}
	}
	err := c.changeConfig(ctx, func(c *ha.ClusterConfig) {
		c.Mode, c.Witness, c.Bias, c.FenceDelay = mode, "", "", 0
		switch mode {
		case ha.ModePreferredNode:
			c.Bias = ha.NodeID(change.Bias)
		case ha.ModeFence:
			c.FenceDelay = time.Duration(change.DelaySeconds * float64(time.Second))
		}
	})
	if err != nil {
		return api.Cluster{}, err
	}
	texts := map[ha.TiebreakerMode]string{
		ha.ModeNone: "mode none: there is no automatic failover when a node dies", ha.ModeFence: "mode fence: an unreachable node is powered off by its peer, which then takes over its guests",
		ha.ModePreferredNode: "mode bias: only " + change.Bias + " takes guests over automatically",
	}
	c.Journal.Record(events.Warning, "mode-changed", "", texts[mode])
	return c.Cluster(ctx)
}

// checkTiebreakerChange refuses to change the tiebreaker, such as the witness, while the peer is
// unreachable. The nodes would then disagree on the tiebreaker, and neither could take over the
// other's guests. A cluster that has no tiebreaker may always get one.
func (c *Cluster) checkTiebreakerChange(ctx context.Context, what string) error {
	core, err := c.coreStatus(ctx)
	if err != nil {
		return err
	}
	other, paired := c.Members.Peer()
	if core.Cluster.Mode == ha.ModeNone || !paired || lease.IsVoterReachable(core, core.PeerLastSeen) {
		return nil
	}
	return api.Errorf(api.Unsafe, "%s: node %s is unreachable, and the current mode must still decide where its guests run", what, other.Name).
		WithHint("Wait until its guests have failed over, or bring %s back. If neither is possible, use `vmctl ha promote VM --confirm-peer-off`.", other.Name)
}

// checkBothFences returns an error unless the fencing devices of both nodes work.
func (c *Cluster) checkBothFences(ctx context.Context, other string) error {
	if _, err := c.CheckFence(ctx); err != nil {
		return err
	}
	if !c.Core.IsReachable(other) {
		return api.Errorf(api.Unreachable, "set the mode fence: node %s does not answer, so its fencing device cannot be checked", other)
	}
	_, err := c.PeerClient(other).CheckFence(ctx)
	return err
}
