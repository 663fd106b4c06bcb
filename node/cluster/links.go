package cluster

import (
	"context"
	"time"

	"vmctl/ha"
	"vmctl/node/lease"
)

// NewLeaseLinks returns the connections of the lease protocol, which last until ctx is done.
func (p *Peers) NewLeaseLinks(ctx context.Context) *lease.Links {
	return lease.NewLinks(ctx, p.Members, linkEndpoint{p}, p.Syncer.log)
}

// linkEndpoint implements lease.Endpoint.
type linkEndpoint struct{ peers *Peers }

func (e linkEndpoint) LeaseDuration() time.Duration { return e.peers.core.LeaseDuration() }

func (e linkEndpoint) Deliver(partner ha.NodeID, m ha.Message) {
	if m.Sender() == partner {
		if e.peers.Members.IsExpelled(string(partner)) { // its connection has outlived its membership
			return
		}
		e.peers.MarkSeen(string(partner))
	}
	e.peers.core.Deliver(partner, m)
}

func (e linkEndpoint) LinkChanged(partner, to ha.NodeID, path int, up bool) {
	if to != partner {
		e.peers.core.SubmitToPair(partner, ha.WitnessLink{Up: up})
		return
	}
	anyUp := e.peers.Members.SetPathUp(string(partner), path, up)
	if up {
		e.peers.TriggerSyncWith(string(partner))
	}
	e.peers.core.SubmitToPair(partner, ha.PeerLink{Up: anyUp})
}
