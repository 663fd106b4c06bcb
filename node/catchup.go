package node

import (
	"context"
	"time"

	"vmctl/node/state"
)

// catchUpTimeout limits how long a starting agent waits for nodes that may be off.
const catchUpTimeout = 3 * time.Second

// catchUpWithCluster learns what has happened in a grown cluster while this agent was down. Until then the node
// takes all others for unreachable, and itself for the owner of guests that have failed over, so it must serve no command.
func (n *Node) catchUpWithCluster(ctx context.Context) {
	if !n.members.IsGrown() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	peers := n.members.Peers()
	ended := make(chan struct{}, len(peers))
	for _, node := range peers {
		n.tasks.Go(func() { // a sync with a node that hangs outlasts ctx
			if n.exchange.SyncWith(ctx, node) == nil {
				n.presence.MarkSeen(node)
			}
			ended <- struct{}{}
		})
	}
	for range peers {
		select {
		case <-ended:
		case <-ctx.Done():
		}
	}
	for _, g := range n.guests.List() {
		_ = g.Await(ctx, func(s *state.State) bool { return s.Owner() != "" && (!s.IsOwner() || s.HasLease()) })
	}
}
