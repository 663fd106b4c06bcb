package lease

import (
	"context"
	"maps"
	"slices"
	"sync"

	"vmctl/ha"
	"vmctl/ha/wire"
)

// PairLinks holds the VoterLinks of each pair that this node is part of. Two pairs with the same
// third vote have separate connections to it.
type PairLinks struct {
	// New returns the links of the pair with a partner.
	New func(partner ha.NodeID) *VoterLinks

	mu        sync.Mutex
	byPartner map[ha.NodeID]*VoterLinks
}

func (p *PairLinks) of(partner ha.NodeID) *VoterLinks {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byPartner == nil {
		p.byPartner = map[ha.NodeID]*VoterLinks{}
	}
	if p.byPartner[partner] == nil {
		p.byPartner[partner] = p.New(partner)
	}
	return p.byPartner[partner]
}

// Send queues a message for the partner or for the pair's third vote.
func (p *PairLinks) Send(partner, to ha.NodeID, message ha.Message) { p.of(partner).Send(to, message) }

// Serve handles a partner's incoming lease connection. It is a transport.ConnHandler.
func (p *PairLinks) Serve(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
	p.of(ha.NodeID(hello.Node)).Serve(ctx, conn, hello)
}

// WaitClosed waits until all links have closed. Call it after their context is done and the last Send.
func (p *PairLinks) WaitClosed() {
	p.mu.Lock()
	all := slices.Collect(maps.Values(p.byPartner))
	p.mu.Unlock()
	for _, links := range all {
		links.WaitClosed()
	}
}
