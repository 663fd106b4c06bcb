package cluster

import (
	"net/netip"

	"vmctl/vm/specs"
)

// Addresses returns the IP addresses at which the nodes and the witness are reached, and those that the nodes have on each bridge.
func (p *Peers) Addresses() (reached []netip.Addr, onBridge map[string][]specs.LinkAddress) {
	add := func(endpoint string) {
		if parsed, err := netip.ParseAddrPort(endpoint); err == nil && !parsed.Addr().IsUnspecified() {
			reached = append(reached, parsed.Addr().Unmap().WithZone(""))
		}
	}
	for _, endpoint := range p.Members.witnessEndpoints() {
		add(endpoint)
	}
	for _, path := range (Member{Addr: p.Members.AddrOf(p.Members.self), Paths: p.Members.ownPaths()}).allPaths() {
		add(path.Addr)
	}

	onBridge = map[string][]specs.LinkAddress{}
	addOffer := func(offer specs.Offer) {
		for name, link := range offer.Links {
			onBridge[name] = append(onBridge[name], link.Addresses...)
		}
	}
	addOffer(p.Offer())
	for _, node := range p.Names() {
		addOffer(p.Info(node).Offer)
		for _, path := range p.Paths(node) {
			add(path.Addr)
			add(path.remote) // if Addr has a name
		}
	}
	return reached, onBridge
}

// witnessEndpoints returns the address of each witness as it is stored, and as it was last resolved.
func (m *Members) witnessEndpoints() (endpoints []string) {
	record, _ := m.MembershipAndTLSIdentity()
	for _, witness := range record.Witnesses {
		endpoints = append(endpoints, witness.Addr, m.witnessAddr(witness.ID).resolved)
	}
	return endpoints
}
