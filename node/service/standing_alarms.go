package service

import (
	"context"
	"time"

	"vmctl/node/api"
)

// peerBound is how long the other node may take to answer.
const peerBound = 2 * time.Second

// Alarms implements api.Alarmer.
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
	theirs, _ := api.StandingAlarms(ctx, c.PeerClient()) // a node that does not say is left out
	return append(all, theirs...)
}
