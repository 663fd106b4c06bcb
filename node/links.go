package node

import (
	"time"

	"vmctl/ha"
)

// linkEndpoint implements lease.Endpoint.
type linkEndpoint struct{ n *Node }

func (e linkEndpoint) LeaseDuration() time.Duration { return e.n.core.LeaseDuration() }

func (e linkEndpoint) Deliver(partner ha.NodeID, m ha.Message) {
	if m.Sender() == partner {
		if e.n.members.IsExpelled(string(partner)) { // its connection has outlived its membership
			return
		}
		e.n.presence.MarkSeen(string(partner))
	}
	e.n.core.Deliver(partner, m)
}

func (e linkEndpoint) LinkChanged(partner, to ha.NodeID, path int, up bool) {
	if to != partner {
		e.n.core.SubmitToPair(partner, ha.WitnessLink{Up: up})
		return
	}
	anyUp := e.n.members.SetPathUp(string(partner), path, up)
	if up {
		e.n.exchange.TriggerSyncWith(string(partner))
	}
	e.n.core.SubmitToPair(partner, ha.PeerLink{Up: anyUp})
}

// lastSeen returns when the last message from a node arrived.
func (n *Node) lastSeen(node string) time.Time { return n.presence.Of(node).LastSeen() }
