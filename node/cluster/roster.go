package cluster

import (
	"errors"
	"net"
	"slices"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/lease"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/store"
)

// MaxNodes is the size limit of a grown cluster.
const MaxNodes = 16

// Roster returns this node's copy of the roster, which the caller must not modify. It is nil if the
// cluster has never grown.
func (m *Members) Roster() *records.Roster {
	record, _ := m.MembershipAndTLSIdentity()
	return record.Roster
}

// IsGrown reports whether this node is in a cluster that has grown beyond a pair.
func (m *Members) IsGrown() bool { return m.Roster().IsActive() }

// IsExpelled reports whether the named node was removed from the cluster.
func (m *Members) IsExpelled(node string) bool {
	roster := m.Roster()
	return roster != nil && slices.Contains(roster.Expelled, node)
}

// IsRemoved reports whether an operator has removed the named node's host, and no other host has taken the name. A pair keeps
// such a node as a member.
func (m *Members) IsRemoved(node string) bool {
	record, _ := m.MembershipAndTLSIdentity()
	awaitsHost := func(member Member) bool { return member.Name == node && member.Installation > record.Joins } // see ShutOutPeer
	return m.IsExpelled(node) || slices.ContainsFunc(record.Members, awaitsHost)
}

// AdoptRoster stores a roster unless this node has a newer one. If the roster turns a pair into a
// cluster or back, the lease records are migrated in the same transaction. The caller must then be on
// the lease core's goroutine, and reload the core.
func (m *Members) AdoptRoster(roster *records.Roster) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.identity == nil || !roster.NewerThan(m.record.Roster) {
		return nil
	}
	record, self := m.record.withRoster(roster, m.self), ha.NodeID(m.self)
	switch {
	case roster.IsActive() && !m.record.Roster.IsActive():
		peer, _ := m.record.PeerOf(m.self)
		return m.save(record, func(tx *store.Tx) error { return lease.MigrateToSeats(tx, self, ha.NodeID(peer.Name)) })
	case !roster.IsActive() && m.record.Roster.IsActive():
		return m.save(record, func(tx *store.Tx) error { return shrinkLeases(tx, self, roster) })
	}
	return m.save(record)
}

// withRoster returns the record with the roster's members. Known members keep their addresses, which
// may be newer than the roster's. A node that was removed keeps only itself.
func (r MembershipRecord) withRoster(roster *records.Roster, self string) MembershipRecord {
	known := r.Members
	r.Roster, r.Members = roster, nil
	for _, m := range roster.Members {
		member := Member{Name: m.Name, Addr: m.Addr, Installation: roster.Installations[m.Name]}
		if i := slices.IndexFunc(known, func(k Member) bool { return k.Name == m.Name }); i >= 0 && known[i].Installation >= member.Installation {
			member = known[i]
		}
		r.Members = append(r.Members, member)
	}
	for _, installation := range roster.Installations {
		r.Joins = max(r.Joins, installation)
	}
	if !roster.Has(self) {
		r.Members = slices.DeleteFunc(slices.Clone(known), func(k Member) bool { return k.Name != self })
	}
	return r
}

func shrinkLeases(tx *store.Tx, self ha.NodeID, roster *records.Roster) error {
	if len(roster.Members) != 2 {
		return errors.New("a cluster can shrink only to two nodes")
	}
	config := ha.ClusterConfig{
		Gen: 1, By: self, Nodes: [2]ha.NodeID{ha.NodeID(roster.Members[0].Name), ha.NodeID(roster.Members[1].Name)}, Mode: ha.ModeNone, Lease: roster.Lease,
	}
	if roster.Witness != "" {
		config.Mode, config.Witness = ha.ModeWitness, ha.NodeID(roster.Witness)
	}
	return lease.MigrateToSingleCore(tx, config, func(r ha.GuestRecord) bool {
		id := seat.Of(r.Guest)
		floor, _ := records.SeatFloors.Get(tx, id.UUID)
		return roster.Has(string(r.Owner)) && roster.Has(string(r.Standby)) && id.Number >= floor.Value
	})
}

// OwnDialableAddr returns an address at which the other nodes reach this one.
func (m *Members) OwnDialableAddr() string {
	own, _ := m.Member(m.self)
	if !transport.HasWildcardHost(own.Addr) {
		return own.Addr
	}
	for _, node := range m.Peers() {
		peer, _ := m.Member(node)
		if route, err := net.Dial("udp", peer.Addr); err == nil { // sends nothing
			route.Close()
			return resolveAdvertised(own.Addr, route.LocalAddr())
		}
	}
	return transport.DialableAddr(own.Addr)
}
