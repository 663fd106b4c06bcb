package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/google/uuid"

	"vmctl/ha"
	"vmctl/ha/seat"
	"vmctl/node/lease"
	"vmctl/node/model"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/throttle"
	"vmctl/node/transport"
	"vmctl/node/transport/lineage"
	"vmctl/node/vote"
	"vmctl/store"
)

var namePattern = regexp.MustCompile(`^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$`)

// IsValidNodeOrClusterName reports whether name is a valid node or cluster name.
func IsValidNodeOrClusterName(name string) bool { return namePattern.MatchString(name) }

// Members holds this node's cluster membership. The stored membership record is replaced as a whole
// under mu, and is durable before it is used.
type Members struct {
	linkShares throttle.Links // orders the traffic of all connections

	db      *store.DB
	network transport.Network
	self    string
	addr    string // preferred address that this node advertises to the others
	// paths are all advertised addresses.
	paths        []transport.Path
	observed     pathTable
	presence     *Presence
	gate         *lineage.Gate
	protocols    knownProtocols
	refusals     sync.Map    // the last refusal by node
	witnessAddrs sync.Map    // witnessAddr by ID
	isVouchedFor atomic.Bool // a witness has admitted this run

	// The lease core reads these two for each renewal, so they must not wait for mu or the disk.
	isSelfExpelled     atomic.Bool
	isRefusedByWitness atomic.Bool
	refused            chan struct{} // capacity 1; see Refused

	admitMu task.Mutex // held from the check of a join token until its use

	mu         sync.Mutex
	record     MembershipRecord
	identity   *transport.TLSIdentity // nil if the node is not in a cluster
	former     []formerCluster
	changed    chan struct{}   // closed and replaced when record changes
	dialFailed map[string]bool // by node: the last dial got no answer
}

// NewMembers returns the cluster membership of this node, given its Presence, which has its name, and the paths that it
// advertises. Call Load to read the stored state.
func NewMembers(db *store.DB, network transport.Network, presence *Presence, advertised ...transport.Path) *Members {
	m := &Members{
		db: db, network: network, self: presence.self, paths: advertised, presence: presence,
		dialFailed: map[string]bool{}, changed: make(chan struct{}), refused: make(chan struct{}, 1),
		protocols: knownProtocols{inHandshake: map[string]protocol.Number{}, inSync: map[string]protocol.Number{}},
	}
	m.gate = lineage.New(db, lineage.Options{IsPresent: presence.IsPresent, OnRefusal: m.noteRefusal, OnProtocol: m.protocols.noteHandshake})
	if len(advertised) > 0 {
		m.addr = advertised[0].Addr
	}
	return m
}

// Presence returns when this node has last heard from the others.
func (m *Members) Presence() *Presence { return m.presence }

// Network returns what carries this node's connections.
func (m *Members) Network() transport.Network { return m.network }

// setOwnAddr sets the advertised address of a node that has none in its configuration.
func (m *Members) setOwnAddr(addr string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.addr = addr
}

// NotInClusterError returns the API error for an operation that requires a cluster.
func NotInClusterError(operation string) error {
	return model.Errorf(model.Conflict, "%s: this node is not in a cluster", operation).
		WithHint("Run `vmctl cluster init NAME` or `vmctl cluster join ADDR:PORT --token TOKEN` on this node.")
}

// Load reads the stored cluster record.
func (m *Members) Load() error {
	err := m.loadFormerClusters()
	if err != nil {
		return fmt.Errorf("load the former clusters: %w", err)
	}

	var row store.Row[MembershipRecord]
	err = m.db.View(func(tx *store.Tx) (err error) {
		row, err = MembershipTable.Get(tx, store.SingletonKey)
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("load the cluster: %w", err)
	}
	if m.record, m.identity, err = row.Value.withSettledKeys(m.self); err != nil {
		return err
	}

	m.noteOwnExpulsion(m.record.Roster)
	m.isRefusedByWitness.Store(m.record.IsRefusedByWitness)
	return errors.Join(m.updateMemberAddr(m.self, m.addr, nil), m.updateMemberPaths(m.self, m.ownPaths()))
}

// ownMember returns this node's entry in the membership record.
func (m *Members) ownMember() Member {
	return Member{Name: m.self, Addr: m.addr, Advertised: m.addr, Paths: m.ownPaths()}
}

// save stores record durably, in one transaction with the given changes, and then makes it current.
// The caller must hold m.mu.
func (m *Members) save(record MembershipRecord, with ...func(*store.Tx) error) error {
	record, identity, err := record.withSettledKeys(m.self)
	if err != nil {
		return err
	}
	if record.Keys.Pins.BarsMoreThan(m.record.Keys.Pins) || record.Keys.Rotation > m.record.Keys.Rotation {
		with = append(with, voidTokens)
	}
	err = m.db.Update(func(tx *store.Tx) error {
		_, err := MembershipTable.Put(tx, store.SingletonKey, record)
		if record.Roster.HasReusedNames() {
			err = errors.Join(err, tx.RequireFeature(records.FeatureReusedNames))
		}
		for _, change := range with {
			err = errors.Join(err, change(tx))
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("store the cluster: %w", err)
	}
	m.setLocked(record, identity)
	return nil
}

func (m *Members) setLocked(record MembershipRecord, identity *transport.TLSIdentity) {
	for node, pin := range record.Keys.Pins {
		if pin.Installation > m.record.Keys.Pins[node].Installation { // the refused host may have joined anew
			m.refusals.Delete(node)
		}
	}
	close(m.changed)
	m.record, m.identity, m.changed = record, identity, make(chan struct{})
	m.requireInstallations(record)
	m.noteOwnExpulsion(record.Roster)
}

// Changed returns a channel that is closed at the next change of the membership.
func (m *Members) Changed() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.changed
}

// AwaitRoster waits until the cluster has grown or ctx is done, so that the tasks of a grown cluster
// cost a pair nothing.
func (m *Members) AwaitRoster(ctx context.Context) {
	for changed := m.Changed(); m.Roster() == nil; changed = m.Changed() {
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// MembershipAndTLSIdentity returns the membership record and the identity that belongs to it, which is nil outside a cluster.
func (m *Members) MembershipAndTLSIdentity() (MembershipRecord, *transport.TLSIdentity) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.record, m.identity
}

// Identity returns this node's identity, or nil if the node is not in a cluster.
func (m *Members) Identity() *transport.TLSIdentity {
	_, id := m.MembershipAndTLSIdentity()
	return id
}

// Peer returns the other node of a pair, and reports whether there is one. A grown cluster has none; see Peers.
func (m *Members) Peer() (peer Member, ok bool) {
	record, id := m.MembershipAndTLSIdentity()
	if id == nil || record.Roster.IsActive() {
		return Member{}, false
	}
	return record.PeerOf(m.self)
}

// Peers returns the names of all other nodes.
func (m *Members) Peers() (names []string) {
	record, _ := m.MembershipAndTLSIdentity()
	for _, member := range record.Members {
		if member.Name != m.self {
			names = append(names, member.Name)
		}
	}
	return names
}

// HasPeers reports whether there is any other node.
func (m *Members) HasPeers() bool { return len(m.Peers()) > 0 }

// Member returns the named node, and reports whether it is a member.
func (m *Members) Member(name string) (member Member, ok bool) {
	record, _ := m.MembershipAndTLSIdentity()
	if i := slices.IndexFunc(record.Members, func(member Member) bool { return member.Name == name }); i >= 0 {
		return record.Members[i], true
	}
	return Member{}, false
}

// AddrOf returns the address of a member, or "".
func (m *Members) AddrOf(node string) string {
	member, _ := m.Member(node)
	return member.Addr
}

// PeerOf returns the first member other than the named one, which in a pair is its peer.
func (r MembershipRecord) PeerOf(selfName string) (peer Member, ok bool) {
	for _, member := range r.Members {
		if member.Name != selfName {
			return member, true
		}
	}
	return Member{}, false
}

// updateMemberAddr stores a member's address if its advertised address has changed. from is the
// remote address of the member's current connection.
//
// A member that advertises a wildcard host, such as 0.0.0.0, advertises the same address after its
// IP address has changed. For such a member, updateMemberAddr switches to the IP address of from
// once the member stops answering at the old one.
func (m *Members) updateMemberAddr(memberName, advertisedAddr string, from net.Addr) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	i := slices.IndexFunc(m.record.Members, func(member Member) bool { return member.Name == memberName })
	if i < 0 || advertisedAddr == "" {
		return nil
	}
	old := m.record.Members[i]
	hasMoved := m.dialFailed[memberName] && from != nil && transport.HasWildcardHost(advertisedAddr) && old.Addr != resolveAdvertised(advertisedAddr, from)
	if old.Advertised == advertisedAddr && !hasMoved {
		return nil
	}
	record := m.record
	record.Members = slices.Clone(record.Members)
	member := &record.Members[i]
	known := member.Advertised != ""
	member.Advertised = advertisedAddr
	// A wildcard host, such as 0.0.0.0, cannot be dialed. If the member's first advertisement has
	// one, keep the stored address, at which this node has already reached the member.
	if addr := advertisedAddr; from == nil || !transport.HasWildcardHost(advertisedAddr) {
		member.Addr = addr
	} else if known {
		member.Addr = resolveAdvertised(advertisedAddr, from)
	}
	return m.save(record)
}

// CheckIsMember returns an error if the named node is not currently a member of the cluster.
func (m *Members) CheckIsMember(nodeName string) error {
	record, _ := m.MembershipAndTLSIdentity()
	if nodeName != m.self && m.IsExpelled(nodeName) {
		return errors.Join(expulsionOf(nodeName, record.Keys.Pins[nodeName]), transport.ErrUntrusted)
	}
	if !slices.ContainsFunc(record.Members, func(i Member) bool { return i.Name == nodeName }) {
		return fmt.Errorf("node %q has left this cluster: %w", nodeName, transport.ErrUntrusted)
	}
	return nil
}

// CreateCluster makes this node the only member of a new cluster.
func (m *Members) CreateCluster(name string, with ...func(*store.Tx) error) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.identity != nil {
		return model.Errorf(model.Conflict, "create cluster %s: this node is already in cluster %s", name, m.record.Identity.ClusterName).
			WithHint("To leave that cluster, use `vmctl cluster leave`.")
	}
	if !IsValidNodeOrClusterName(name) {
		return model.Errorf(model.Usage, "cluster name %q: use lower-case letters, digits, '-' and '.', 63 at most", name)
	}
	if m.addr == "" {
		return model.Errorf(model.Conflict, "create cluster %s: this agent does not listen for other nodes", name).
			WithHint("Start the agent with --listen ADDR:PORT.")
	}
	id, err := transport.NewClusterIdentity(uuid.NewString(), name, m.self)
	if err != nil {
		return err
	}
	return m.save(MembershipRecord{Identity: id.Credentials, Members: []Member{m.ownMember()}}, with...)
}

// Witness returns the witness with the given ID and reports whether it exists.
func (r MembershipRecord) Witness(id ha.NodeID) (witness Witness, ok bool) {
	for _, w := range r.Witnesses {
		if w.ID == string(id) {
			return w, true
		}
	}
	return Witness{}, false
}

// ReplaceWitnessIDsWithNames replaces each witness ID in a message for the user with that witness's
// name. The IDs are derived from keys and mean nothing to users.
func (m *Members) ReplaceWitnessIDsWithNames(text string) string {
	record, _ := m.MembershipAndTLSIdentity()
	for _, w := range record.Witnesses {
		if w.Name != "" {
			text = strings.ReplaceAll(text, w.ID, w.Name)
		}
	}
	return vote.WithPlainNames(text)
}

// AddWitnesses stores witnesses learned from another node or from an enrollment.
func (m *Members) AddWitnesses(witnesses []Witness) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	record := m.record
	record.Witnesses = slices.Clone(record.Witnesses)
	changed := false
	for _, w := range witnesses {
		i := slices.IndexFunc(record.Witnesses, func(known Witness) bool { return known.ID == w.ID })
		if i >= 0 && !m.prefersWitnessAddr(record.Witnesses[i], w.Addr) {
			continue
		}
		if i >= 0 {
			record.Witnesses = slices.Delete(record.Witnesses, i, i+1)
		}
		record.Witnesses, changed = append(record.Witnesses, w), true
	}
	if !changed || m.identity == nil {
		return nil
	}
	return m.save(record)
}

// Leave takes this node out of its cluster, in one durable transaction. It deletes the membership
// record and the records of the other nodes' guests, and stores the given single-node configuration for
// the lease protocol.
func (m *Members) Leave(standaloneConfig ha.ClusterConfig, peerGuestIDs []string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	isCopy := !m.IsTrusted()
	isRemoved := m.isRemoved()
	former := m.formerClustersAfterLeave()
	err := m.db.Update(func(tx *store.Tx) error {
		err := lease.MigrateToSingleCore(tx, standaloneConfig, func(r ha.GuestRecord) bool {
			id := seat.Of(r.Guest)
			floor, _ := records.SeatFloors.Get(tx, id.UUID)
			return !slices.Contains(peerGuestIDs, id.UUID) && id.Number >= floor.Value && !(r.Gone && m.record.Roster.IsActive())
		})
		err = errors.Join(err, MembershipTable.DeleteIfExists(tx, store.SingletonKey))
		for _, id := range peerGuestIDs {
			err = errors.Join(err, records.Guests.DeleteIfExists(tx, id),
				records.FailoverWriteLossRecords.DeleteIfExists(tx, id), records.Verifications.DeleteIfExists(tx, id))
			if isCopy { // the files may be older than these records say
				err = errors.Join(err, records.LocalStates.DeleteIfExists(tx, id))
			}
		}
		_, failure := formerClustersTable.Put(tx, store.SingletonKey, former)
		return errors.Join(err, failure, records.ForgetReplicationOfAbsentGuests(tx), leaveSettings(tx, m.record.Identity.Cluster, isRemoved))
	})
	if err != nil {
		return fmt.Errorf("forget the cluster: %w", err)
	}
	m.former = former
	m.isSelfExpelled.Store(false) // this host may join again
	m.isRefusedByWitness.Store(false)
	m.setLocked(MembershipRecord{}, nil)
	return nil
}
