package service

import (
	"context"
	"time"

	"vmctl/node/api"
)

// peerAlarmsTimeout limits the query of the peer's alarms.
const peerBound = 2 * time.Second

// Alarms collects the active alarms of both nodes. It implements api.Alarmer.
type Alarms struct{ Commands *Commands }

// Standing implements api.Alarmer.
func (a Alarms) Standing(ctx context.Context, here bool) []api.NodeAlarms {
	c := a.Commands
	all := []api.NodeAlarms{{Node: c.Node, Alarms: c.Describe().Alarms}}
	if here || !c.Core.PeerHeard() {
		return all
	}
	ctx, cancel := context.WithTimeout(ctx, peerBound)
	defer cancel()
	theirs, _ := api.StandingAlarms(ctx, c.PeerClient()) // a peer that does not answer is omitted
	return append(all, theirs...)
}
