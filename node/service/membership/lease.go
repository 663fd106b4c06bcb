package membership

import (
	"context"
	"fmt"
	"time"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/events"
	"vmctl/node/fence"
	"vmctl/node/service"
)

// Watchdog is this host's watchdog.
type Watchdog interface {
	// DevicePath returns "" if there is none.
	DevicePath(context.Context) string
	MinSafeLeaseDuration() time.Duration
}

// SetLease changes the lease duration, which determines how soon the guests of an unreachable node
// fail over.
func (t *Tiebreaker) SetLease(ctx context.Context, change api.LeaseChange) (api.Cluster, error) {
	if t.Peers.Members.Identity() == nil {
		return api.Cluster{}, cluster.NotInClusterError("set the lease duration")
	}
	length := service.Seconds(change.Seconds).Round(time.Millisecond)
	if length < ha.MinLease || length > ha.MaxLease {
		return api.Cluster{}, api.Errorf(api.Usage, "a lease of %v: use a time from %v to %v", length, ha.MinLease, ha.MaxLease)
	}
	if length < fence.MinWatchdogLease {
		if err := t.requireNoWatchdog(ctx, length); err != nil {
			return api.Cluster{}, err
		}
	}
	if err := t.checkWatchdogMinimum(ctx, length); err != nil {
		return api.Cluster{}, err
	}
	if length == ha.DefaultLeaseTiming().Lease {
		length = 0
	}
	if err := t.change(ctx, "set the lease duration", settingLease, clusterSetting{Duration: length}); err != nil {
		return api.Cluster{}, err
	}
	out, err := t.reporter.Cluster(ctx)
	if err == nil {
		t.Journal.Record(events.Info, "lease-changed", "", fmt.Sprintf("a lease lasts %g s from now on", out.LeaseSeconds))
	}
	return out, err
}

// checkWatchdogMinimum returns an error if the lease would be shortened below what a node's
// hardware watchdog needs. An unreachable node is not checked; it raises an alarm later if the
// lease is too short for its watchdog.
func (t *Tiebreaker) checkWatchdogMinimum(ctx context.Context, length time.Duration) error {
	if length >= t.core.LeaseDuration() {
		return nil
	}
	nodes := []api.Node{{Name: t.Node, Watchdog: t.watchdog.DevicePath(ctx), WatchdogLeaseSeconds: t.watchdog.MinSafeLeaseDuration().Seconds()}}
	for _, node := range t.Peers.Names() {
		if !t.Peers.IsReachable(node) {
			continue
		}
		if status, err := t.clientOf(node).Status(ctx); err == nil {
			nodes = append(nodes, status.Node)
		}
	}
	for _, node := range nodes {
		if length.Seconds() < node.WatchdogLeaseSeconds {
			return api.Errorf(api.Conflict, "a lease of %v: the watchdog %s of node %s needs at least %g s",
				length, node.Watchdog, node.Name, node.WatchdogLeaseSeconds).
				WithHint("Use a longer lease, or a watchdog with a shorter timeout.")
		}
	}
	return nil
}

// requireNoWatchdog returns an error if any node uses a watchdog. It is called for leases so
// short that a watchdog would reset a healthy host.
func (t *Tiebreaker) requireNoWatchdog(ctx context.Context, length time.Duration) error {
	devices := map[string]string{t.Node: t.watchdog.DevicePath(ctx)}
	for _, other := range t.Peers.Names() {
		status, err := t.clientOf(other).Status(ctx)
		if err != nil {
			return api.Errorf(api.Unreachable, "a lease of %v: node %s must answer first, because a host with a watchdog needs at least %v: %v",
				length, other, fence.MinWatchdogLease, err)
		}
		devices[other] = status.Node.Watchdog
	}
	for node, device := range devices {
		if device != "" {
			return api.Errorf(api.Conflict, "a lease of %v: the watchdog %s of node %s needs at least %v", length, device, node, fence.MinWatchdogLease).
				WithHint("Use a longer lease. Or take `watchdog` out of the config file of that node and restart its agent; " +
					"guests that run there keep the watchdog until they are stopped.")
		}
	}
	return nil
}
