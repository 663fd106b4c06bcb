package cluster

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"slices"

	"vmctl/ha/wire"
	"vmctl/node/transport"
	"vmctl/node/transport/lineage"
	"vmctl/store"
)

// This file lets a host that has left a cluster, or is shut out of it, still tell the removed hosts of their removal. It may be
// the only one that they reach.

// formerCluster is what a host keeps of a cluster that has removed hosts.
type formerCluster struct {
	Identity transport.FormerIdentity `msgpack:"identity"`
	Bars     map[string]uint64        `msgpack:"bars"` // see keyring.Pins.Bars
}

// formerClustersTable has one row, with the latest cluster last.
var formerClustersTable = store.NewTable[[]formerCluster]("former_clusters")

func (m *Members) loadFormerClusters() error {
	return m.db.View(func(tx *store.Tx) error {
		row, err := formerClustersTable.Get(tx, store.SingletonKey)
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		m.former = row.Value
		return err
	})
}

// formerClustersAfterLeave returns the list with the present cluster. The caller must hold m.mu.
func (m *Members) formerClustersAfterLeave() []formerCluster {
	if m.identity == nil {
		return m.former
	}

	isPresent := func(c formerCluster) bool { return c.Identity.Cluster == m.identity.Cluster }
	former := slices.DeleteFunc(slices.Clone(m.former), isPresent)
	bars := m.record.knownBars()
	for _, member := range m.record.Members {
		if member.IsOverridden { // it would never learn that its guest runs here
			bars[member.Name] = max(bars[member.Name], m.record.Joins+1)
		}
	}
	delete(bars, m.self)

	standing := m.gate.Standing()
	mayBeClone := standing == lineage.Copied || standing == lineage.Moved // the key is the original's
	if len(bars) == 0 || mayBeClone {
		return former
	}
	return append(former, formerCluster{Identity: m.identity.Former(), Bars: bars})
}

// knownBars returns a new map with the bars of the keyring, and those that a refusal has brought.
func (r MembershipRecord) knownBars() map[string]uint64 {
	return mergeBars(r.Keys.Pins.Bars(), r.ReportedBars)
}

func mergeBars(a, b map[string]uint64) map[string]uint64 {
	merged := map[string]uint64{}
	maps.Copy(merged, a)
	for node, bar := range b {
		merged[node] = max(merged[node], bar)
	}
	return merged
}

// acceptBars stores which hosts are out together with this one. They stay out of the keyring, which is no longer this host's to change.
func (m *Members) acceptBars(refused *transport.TLSIdentity, refusal error) {
	answer, isRefusal := errors.AsType[*wire.RefusedError](refusal)
	m.mu.Lock()
	defer m.mu.Unlock()
	if !isRefusal || m.identity == nil || !bytes.Equal(m.identity.Key, refused.Key) {
		return
	}

	record := m.record
	record.ReportedBars = mergeBars(record.ReportedBars, answer.Bars)
	if maps.Equal(record.ReportedBars, m.record.ReportedBars) {
		return
	}
	err := m.save(record)
	if err != nil { // they hold for this run nevertheless
		m.record = record
	}
}

// SetOverridden sets whether an operator has taken a guest from the other node of a pair, which does not know of that yet.
func (m *Members) SetOverridden(node string, isOverridden bool) error {
	member, isMember := m.Member(node)
	if !isMember || member.IsOverridden == isOverridden {
		return nil
	}
	return m.changeMember(node, func(member *Member) { member.IsOverridden = isOverridden })
}

// hasCallers reports whether this host is in a cluster, or a removed host of a former one may call it.
func (m *Members) hasCallers() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.identity != nil || len(m.former) > 0
}

// findFormerCluster returns a cluster that this host is not in any more. A caller that names none gets the latest one, unless
// this host has entered another.
func (m *Members) findFormerCluster(id string) (_ formerCluster, ok bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.identity != nil && (id == "" || id == m.identity.Cluster) {
		return formerCluster{}, false
	}

	for _, c := range slices.Backward(m.former) {
		if id == "" || id == c.Identity.Cluster {
			return c, true
		}
	}
	return formerCluster{}, false
}

func (a memberAuthorizer) Certificate(cluster string) (*tls.Certificate, error) {
	former, isFormer := a.members.findFormerCluster(cluster)
	if isFormer {
		return former.Identity.Certificate()
	}
	return a.NodeAuthorizer.Certificate(cluster)
}

// Authorize adds all bars to the refusal of a host that has one, so that it can tell the others.
func (a memberAuthorizer) Authorize(hello wire.Hello, chain []*x509.Certificate) error {
	record, _ := a.members.MembershipAndTLSIdentity()
	var bars map[string]uint64
	former, isFormer := a.members.findFormerCluster(hello.Cluster)
	if isFormer {
		bars = former.Bars
	} else if hello.Cluster == record.Identity.Cluster {
		bars = record.knownBars()
	}

	err := a.authorizeMember(hello, chain)
	isBarred := len(chain) > 0 && hello.Purpose != transport.PurposeJoin && hello.Installation < bars[hello.Node]
	if !isBarred {
		return err
	}

	cause := &transport.FormerKeyError{Node: hello.Node}
	refusal := &wire.RefusedError{Code: cause.Code(), Message: cause.Error(), IsExpelled: isExpulsion(err), Bars: bars}
	return fmt.Errorf("%w%.0w", refusal, cause)
}
