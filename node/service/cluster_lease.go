package service

import (
	"context"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/records"
)

// SetLease changes the lease duration, which determines how soon the guests of an unreachable node
// fail over.
func (c *Cluster) SetLease(ctx context.Context, change api.LeaseChange) (api.Cluster, error) {
	if c.Members.Identity() == nil {
		return api.Cluster{}, cluster.NotInClusterError("set the lease duration")
	}
	length := time.Duration(change.Seconds * float64(time.Second)).Round(time.Millisecond)
	if length < ha.MinLease || length > ha.MaxLease {
		return api.Cluster{}, api.Errorf(api.Usage, "a lease of %v: use a time from %v to %v", length, ha.MinLease, ha.MaxLease)
	}
	if length < fence.MinWatchdogLease {
		if err := c.requireNoWatchdog(ctx, length); err != nil {
			return api.Cluster{}, err
		}
	}
	if err := c.checkWatchdogMinimum(ctx, length); err != nil {
		return api.Cluster{}, err
	}
	if length == ha.DefaultLeaseTiming().Lease {
		length = 0
	}
	var err error
	if c.Members.IsGrown() {
		err = c.updateRoster(ctx, "set the lease duration", func(roster *records.Roster) error { roster.Lease = length; return nil })
	} else {
		err = c.changeConfig(ctx, func(c *ha.ClusterConfig) { c.Lease = length })
	}
	if err != nil {
		return api.Cluster{}, err
	}
	out, err := c.Cluster(ctx)
	if err == nil {
		c.Journal.Record(events.Info, "lease-changed", "", fmt.Sprintf("a lease lasts %g s from now on", out.LeaseSeconds))
	}
	return out, err
}

// checkWatchdogMinimum returns an error if the lease would be shortened below what a node's
// hardware watchdog needs. An unreachable peer is not checked; it raises an alarm later if the
// lease is too short for its watchdog.
func (c *Cluster) checkWatchdogMinimum(ctx context.Context, length time.Duration) error {
	if length >= c.Core.LeaseDuration() {
		return nil
	}
	nodes := []api.Node{c.NodeStatus()}
	for _, node := range c.Members.Peers() {
		if !c.Core.IsReachable(node) {
			continue
		}
		if status, err := c.PeerClient(node).Status(ctx); err == nil {
			nodes = append(nodes, status.Node)
		}
	}
	for _, node := range nodes {
		if length.Seconds() < node.WatchdogLeaseSeconds {
			return api.Errorf(api.Conflict, "a lease of %v: the watchdog %s of node %s needs at least %g s", length, node.Watchdog, node.Name, node.WatchdogLeaseSeconds).
				WithHint("Use a longer lease, or a watchdog with a shorter timeout.")
		}
	}
	return nil
}

// requireNoWatchdog returns an error if either node uses a watchdog. It is called for leases so
// short that a watchdog would reset a healthy host.
func (c *Cluster) requireNoWatchdog(ctx context.Context, length time.Duration) error {
	devices := map[string]string{c.Node: c.Watchdog(ctx)}
	for _, other := range c.Members.Peers() {
		status, err := c.PeerClient(other).Status(ctx)
		if err != nil {
			return api.Errorf(api.Unreachable, "a lease of %v: node %s must answer first, because a host with a watchdog needs at least %v: %v",
				length, other, fence.MinWatchdogLease, err)
		}
		devices[other] = status.Node.Watchdog
	}
	for node, device := range devices {
		if device != "" {
			return api.Errorf(api.Conflict, "a lease of %v: the watchdog %s of node %s needs at least %v", length, device, node, fence.MinWatchdogLease).
				WithHint("Use a longer lease. Or take `watchdog` out of the config file of that node and restart its agent; guests that run there keep the watchdog until they are stopped.")
		}
	}
	return nil
}
