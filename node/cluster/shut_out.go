package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/node/transport/lineage"
)

// This file has the ways in which a host learns that it is out of its cluster.

// IsShutOut reports whether this host knows that the cluster continues without it. Any of its guests may then run elsewhere.
func (m *Members) IsShutOut() bool {
	return m.isSelfExpelled.Load() || m.isRefusedByWitness.Load() || m.gate.Standing().IsFinal()
}

// Refused returns a channel that is ready when a refusal has made IsShutOut true. It serves one receiver.
func (m *Members) Refused() <-chan struct{} { return m.refused }

func (m *Members) announceRefusal() {
	select {
	case m.refused <- struct{}{}:
	default:
	}
}

// codeExpelled is the code with which a node refuses a removed one that may still be a member of etcd.
const codeExpelled = "expelled"

// expulsionOf returns the refusal of a removed node's connections.
func expulsionOf(node string, pin keyring.Pin) *wire.RefusedError {
	refusal := &wire.RefusedError{Code: codeExpelled, Message: fmt.Sprintf("node %q was removed from this cluster", node), IsExpelled: true}
	if pin.IsRevoked() { // a host that has missed its removal may still run 0.5.0, which stops its guests only for this code
		refusal.Code = transport.CodeReplaced
	}
	return refusal
}

func isExpulsion(err error) bool {
	refusal, isRefusal := errors.AsType[*wire.RefusedError](err)
	return isRefusal && (refusal.IsExpelled || refusal.Code == codeExpelled)
}

// IsSelfExpelled reports whether this node's roster, or a member, says that the cluster has removed this node.
func (m *Members) IsSelfExpelled() bool { return m.isSelfExpelled.Load() }

func (m *Members) noteOwnExpulsion(roster *records.Roster) {
	if roster.IsActive() && !roster.Has(m.self) {
		m.isSelfExpelled.Store(true)
	}
}

// acceptExpulsion ignores the refusal of an identity that this host has given up since, because it may have joined anew.
func (m *Members) acceptExpulsion(refused *transport.TLSIdentity) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.identity == nil || !bytes.Equal(m.identity.Key, refused.Key) {
		return
	}

	wasExpelled := m.isSelfExpelled.Swap(true)
	if !wasExpelled {
		m.announceRefusal()
	}
}

func (m *Members) acceptVerdict(verdict lineage.Standing, began time.Time) {
	wasFinal := m.gate.Standing().IsFinal()
	m.gate.AcceptVerdict(verdict, began)
	if !wasFinal {
		m.announceRefusal()
	}
}

// IsRevocation reports whether the error of a Probe says that this host was revoked, removed or replaced.
func IsRevocation(err error) bool { return refusalCode(err) == transport.CodeReplaced }

// IsRefusedByWitness returns what SetRefusedByWitness has set.
func (m *Members) IsRefusedByWitness() bool { return m.isRefusedByWitness.Load() }

// SetRefusedByWitness sets whether the witness calls this host revoked. id is the identity with which
// the witness was asked. The setting holds even if it cannot be stored.
func (m *Members) SetRefusedByWitness(id *transport.TLSIdentity, isRefused bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.identity == nil || !bytes.Equal(m.identity.Key, id.Key) {
		return nil
	}

	wasRefused := m.isRefusedByWitness.Swap(isRefused)
	if isRefused && !wasRefused {
		m.announceRefusal()
	}

	record := m.record
	if record.IsRefusedByWitness == isRefused {
		return nil
	}
	record.IsRefusedByWitness = isRefused
	return m.save(record)
}
