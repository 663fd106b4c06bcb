package service

import (
	"context"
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
	if localOnly || !c.Core.IsPeerReachable() {
		return all
	}
	ctx, cancel := context.WithTimeout(ctx, peerAlarmsTimeout)
	defer cancel()
	peerAlarms, _ := api.StandingAlarms(ctx, c.PeerClient(c.Members.PeerName())) // a peer that does not answer is omitted
	return append(all, peerAlarms...)
}
