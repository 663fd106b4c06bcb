package node

import (
	"context"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/lease"
)

// newPairLinks returns the lease connections to a partner and to that pair's third vote.
func (n *Node) newPairLinks(ctx context.Context, partner ha.NodeID) *lease.VoterLinks {
	dial := func(ctx context.Context, to ha.NodeID, path int) (*wire.Conn, error) {
		return n.members.DialVoter(ctx, partner, to, path)
	}
	deliver := func(m ha.Message) {
		if m.Sender() == partner {
			if n.members.IsExpelled(string(partner)) { // its connection has outlived its membership
				return
			}
			n.presence.MarkSeen(string(partner))
		}
		n.core.Deliver(partner, m)
	}
	changed := func(to ha.NodeID, path int, up bool) {
		if to != partner {
			n.core.SubmitToPair(partner, ha.WitnessLink{Up: up})
			return
		}
		anyUp := n.members.SetPathUp(string(partner), path, up)
		if up {
			n.exchange.TriggerSyncWith(string(partner))
		}
		n.core.SubmitToPair(partner, ha.PeerLink{Up: anyUp})
	}
	links := lease.NewVoterLinks(ctx, dial, deliver, changed, n.log)
	links.LeaseDuration, links.PathCount = n.core.LeaseDuration, n.members.PathCount
	return links
}

// lastSeen returns when the last message from a node arrived.
func (n *Node) lastSeen(node string) time.Time { return n.presence.Of(node).LastSeen() }
