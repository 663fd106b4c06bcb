package service

import (
	"context"
	"slices"
	"time"

	"vmctl/node/api"
)

// peerAlarmsTimeout limits the query of the peer's alarms.
const peerAlarmsTimeout = 2 * time.Second

// AlarmCollector collects the active alarms of both nodes. It implements api.AlarmLister.
type AlarmCollector struct{ Commands *GuestCommands }

// Standing returns the active alarms of this node and, unless localOnly is set, of a reachable
// peer.
func (a AlarmCollector) Standing(ctx context.Context, localOnly bool) []api.NodeAlarms {
	c := a.Commands
	all := []api.NodeAlarms{{Node: c.Node, Alarms: c.NodeStatus().Alarms}}
	if localOnly {
		return all
	}
	ctx, cancel := context.WithTimeout(ctx, peerAlarmsTimeout)
	defer cancel()
	others := askAll(c.ReachablePeers(), func(node string) ([]api.NodeAlarms, error) { return api.StandingAlarms(ctx, c.PeerClient(node)) })
	return append(all, slices.Concat(others...)...)
}
