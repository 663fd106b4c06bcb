package cluster

import (
	"cmp"
	"reflect"

	"vmctl/vm/specs"
)

// SetOffer stores what this host has for its guests, and tells the other nodes of a change.
func (p *Peers) SetOffer(offer specs.Offer) {
	if reflect.DeepEqual(offer, p.Offer()) {
		return
	}
	p.Syncer.offer.Store(&offer)
	p.TriggerSync()
}

// Offer returns what SetOffer has stored.
func (p *Peers) Offer() specs.Offer {
	offer := p.Syncer.offer.Load()
	if offer == nil {
		return specs.Offer{}
	}
	return *offer
}

// Shortfall returns what a guest that is on this node would miss on another.
func (p *Peers) Shortfall(spec specs.Spec, node string) specs.Shortfall {
	return p.Info(node).Offer.ShortfallAfterMove(spec, p.Offer(), node)
}

// PartnerLacks describes what a guest that is on this node would miss on its partner, or returns "". Only the partner can
// tell some of that, such as whether a port is free.
func (p *Peers) PartnerLacks(spec specs.Spec) string {
	partner := p.PartnerOf(spec.UUID)
	return cmp.Or(p.Info(partner).MissingPrerequisites[spec.UUID], p.Shortfall(spec, partner).Text)
}
