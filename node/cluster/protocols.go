package cluster

import (
	"slices"
	"sync"

	"vmctl/node/lease"
	"vmctl/node/model"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/node/vote"
)

// purposesOfRefusedNodes are the connections that stay open to a node that is too old. Without leases it would take this node
// for dead, and fence it or take its guests over. With them, each guest stays where it is, and its replica becomes outdated.
var purposesOfRefusedNodes = []string{
	lease.ConnectionPurpose, ConnPurposePresence, vote.PurposeVote, vote.PurposeSweep, records.PurposeRelease,
	ConnPurposeRecordSync, transport.PurposeJoin, // these show that it has been upgraded or replaced
	"network", // the private networks of running guests
}

// knownProtocols holds what the other nodes and the witnesses have last shown.
type knownProtocols struct {
	mu                  sync.Mutex
	inHandshake, inSync map[string]protocol.Number
}

func (k *knownProtocols) noteHandshake(name string, speaks protocol.Number) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.inHandshake[name] = speaks
}

func (k *knownProtocols) noteSync(node string, speaks protocol.Number) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.inSync[node] = speaks
}

func (k *knownProtocols) of(name string) protocol.Number {
	k.mu.Lock()
	defer k.mu.Unlock()

	speaks := k.inHandshake[name]
	if k.inSync[name].IsBefore(speaks) {
		return k.inSync[name]
	}
	return speaks
}

// ProtocolOf returns the protocol of another node or, given its ID, of a witness. Unlike Info, it also knows those that are refused.
// A revoked host cannot return, so what it has last shown no longer counts.
func (p *Peers) ProtocolOf(name string) protocol.Number {
	if p.IsRevoked(name) {
		return protocol.Unknown
	}
	return p.Members.protocols.of(name)
}

// ProtocolOfWitness is like ProtocolOf for the newest witness of a name.
func (p *Peers) ProtocolOfWitness(name string) (speaks protocol.Number) {
	record, _ := p.Members.MembershipAndTLSIdentity()
	for _, witness := range record.Witnesses {
		if witness.Name == name {
			speaks = max(speaks, p.ProtocolOf(witness.ID))
		}
	}
	return speaks
}

// checkProtocol refuses a connection to or from a node that is known to be too old.
func (m *Members) checkProtocol(node, purpose string) error {
	err := m.protocols.of(node).Check("node " + node)
	if err == nil || slices.Contains(purposesOfRefusedNodes, purpose) {
		return nil
	}
	return model.Errorf(model.Unreachable, "%v", err)
}

// admitMessage fills in the protocol of a node that has sent its records, and refuses them if that is too old.
func (m *Members) admitMessage(node string, theirs *SyncMessage) error {
	info := &theirs.Node
	info.Protocol = protocol.OfNode(info.Protocol, info.NodeFlags)
	m.protocols.noteSync(node, info.Protocol)
	return info.Protocol.Check("node " + node)
}
