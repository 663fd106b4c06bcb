package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/lease"
	"vmctl/node/model"
	"vmctl/node/transport"
	"vmctl/node/vote"
	"vmctl/vm/network"
)

// A path is one of another node's addresses. Every path has a lease connection of its own, whose
// heartbeats show whether the path works. All other connections use the best path that works.

// PathStatus describes one path to another node.
type PathStatus struct {
	transport.Path // HeartbeatOnly is set if either node keeps replication off the path
	Up             bool
	Since          time.Time // when Up last changed or a connection failed; zero if the path has never been up
	Interface      string    // the local interface that the path last used, or "" if unknown

	remote string // the resolved address of the last lease connection
}

// pathTable holds what the lease connections have shown about each path, by the path's position in
// the node's list.
type pathTable struct {
	mu     sync.Mutex
	byNode map[string]*[transport.MaxPaths]PathStatus
	// answering says for each node whether its kernel answers the probes of a KernelProber.
	answering sync.Map
}

// of returns the paths to a node. The caller must hold t.mu.
func (t *pathTable) of(node string) *[transport.MaxPaths]PathStatus {
	if t.byNode == nil {
		t.byNode = map[string]*[transport.MaxPaths]PathStatus{}
	}
	if t.byNode[node] == nil {
		t.byNode[node] = new([transport.MaxPaths]PathStatus)
	}
	return t.byNode[node]
}

// allPaths returns the member's paths in order of preference.
func (m Member) allPaths() []transport.Path {
	if len(m.Paths) < 2 {
		return []transport.Path{{Addr: m.Addr}}
	}
	paths := slices.Clone(m.Paths[:min(len(m.Paths), transport.MaxPaths)])
	paths[0].Addr = m.Addr // `cluster join` may have corrected the advertised address
	return paths
}

// ownPaths returns the paths that this node advertises in addition to its preferred address: all
// of them if it has several, and nil otherwise.
func (m *Members) ownPaths() []transport.Path {
	if len(m.paths) < 2 {
		return nil
	}
	return m.paths
}

// updateMemberPaths stores the paths that a member advertises, if they have changed.
func (m *Members) updateMemberPaths(memberName string, paths []transport.Path) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	i := slices.IndexFunc(m.record.Members, func(member Member) bool { return member.Name == memberName })
	if i < 0 || slices.Equal(m.record.Members[i].Paths, paths) {
		return nil
	}
	record := m.record
	record.Members = slices.Clone(record.Members)
	record.Members[i].Paths = paths
	return m.save(record)
}

// peerPaths returns the status of each path to another node, in order of preference.
func (m *Members) peerPaths(node string) (list []PathStatus) {
	peer, ok := m.Member(node)
	if !ok {
		return nil
	}
	m.observed.mu.Lock()
	defer m.observed.mu.Unlock()
	for i, path := range peer.allPaths() {
		status := m.observed.of(node)[i]
		if status.Addr != path.Addr { // the node has changed its list, and the path has not reconnected yet
			status = PathStatus{}
		}
		status.Addr, status.HeartbeatOnly = path.Addr, status.HeartbeatOnly || path.HeartbeatOnly
		list = append(list, status)
	}
	return list
}

// ReplicationPath returns the index of the path that a new replication stream would use, or -1 if
// no such path is up.
func ReplicationPath(paths []PathStatus) int {
	return slices.IndexFunc(paths, func(p PathStatus) bool { return p.Up && !p.HeartbeatOnly })
}

// PathCount returns the number of paths to a voter. A witness has one.
func (m *Members) PathCount(to ha.NodeID) int {
	if peer, ok := m.Member(string(to)); ok {
		return max(1, min(len(peer.Paths), transport.MaxPaths))
	}
	return 1
}

// setPathUp records that the lease connection on a path to another node came up or went down. It
// reports whether any path is up.
func (m *Members) setPathUp(node string, path int, up bool) (anyUp bool) {
	m.observed.mu.Lock()
	defer m.observed.mu.Unlock()
	paths := m.observed.of(node)
	paths[path].Up, paths[path].Since = up, time.Now()
	return slices.ContainsFunc(paths[:], func(p PathStatus) bool { return p.Up })
}

// DialVoter opens a connection for lease messages to the third vote of the pair with partner,
// or to the partner on the given path.
func (m *Members) DialVoter(ctx context.Context, partner, to ha.NodeID, path int) (*wire.Conn, error) {
	m.gate.AwaitVetting(ctx)
	record, id := m.MembershipAndTLSIdentity()
	if id == nil {
		return nil, transport.ErrNoCluster
	}
	if voter, ok := vote.Voter(to); ok {
		return m.DialThirdVote(ctx, voter, vote.PurposeVote, string(partner))
	}
	if w, ok := record.Witness(to); ok {
		return m.dialWitness(ctx, id, w, lease.ConnectionPurpose, "", lease.WitnessConnOptions())
	}
	peer, ok := m.Member(string(to))
	paths := peer.allPaths()
	if !ok || path >= len(paths) {
		return nil, fmt.Errorf("connect to %s: its address is not known yet: %w", to, transport.ErrUnreachable)
	}
	conn, err := m.connect(ctx, id, transport.DialTarget{Name: peer.Name, Addr: paths[path].Addr}, lease.ConnectionPurpose, "", lease.ConnOptions())
	if err != nil {
		return nil, err
	}
	status := PathStatus{
		Path:      transport.Path{Addr: paths[path].Addr, HeartbeatOnly: m.isHeartbeatOnly(conn.LocalAddr())},
		Interface: interfaceWithAddr(conn.LocalAddr()), remote: conn.RemoteAddr().String(),
	}
	m.observed.mu.Lock()
	defer m.observed.mu.Unlock()
	m.observed.of(peer.Name)[path] = status
	return conn, nil
}

// DialThirdVote connects to a node or, given its ID, a witness that votes in a grown cluster.
func (m *Members) DialThirdVote(ctx context.Context, voter, purpose, partner string) (*wire.Conn, error) {
	record, id := m.MembershipAndTLSIdentity()
	if w, ok := record.Witness(ha.NodeID(voter)); ok {
		return m.dialWitness(ctx, id, w, purpose, partner, lease.WitnessConnOptions())
	}
	return m.Dial(ctx, voter, purpose, partner, lease.WitnessConnOptions())
}

// Dial opens a connection to the named node for the given purpose, on the best path that works. The
// node must be a member, and must present a certificate for that name.
func (m *Members) Dial(ctx context.Context, node, purpose, guest string, opts wire.Options) (*wire.Conn, error) {
	return m.dial(ctx, node, purpose, guest, opts, false)
}

// DialBulk is like Dial, but never uses a path that is reserved for heartbeats. Replication,
// migration and copies of snapshots use it.
func (m *Members) DialBulk(ctx context.Context, node, purpose, guest string, opts wire.Options) (*wire.Conn, error) {
	return m.dial(ctx, node, purpose, guest, opts, true)
}

func errHeartbeatOnly(node string) error {
	return fmt.Errorf("every path to node %s is reserved for heartbeats; see `heartbeat-only` in its config file and in this node's (%w)",
		node, transport.ErrUnreachable)
}

func (m *Members) dial(ctx context.Context, node, purpose, guest string, opts wire.Options, bulk bool) (conn *wire.Conn, err error) {
	id := m.Identity()
	switch _, isMember := m.Member(node); {
	case node == "" && m.IsGrown():
		return nil, model.Errorf(model.Unreachable, "the guest has no partner")
	case !isMember && m.IsGrown():
		return nil, model.Errorf(model.Unreachable, "node %s is not a member of the cluster", node)
	case !isMember || id == nil || node == m.self:
		return nil, model.Errorf(model.Unreachable, "this node has no partner")
	}
	err = m.checkProtocol(node, purpose)
	if err != nil {
		return nil, err
	}

	var refused *wire.RefusedError
	err = errHeartbeatOnly(node)
	for _, addr := range dialOrder(m.peerPaths(node), bulk) {
		conn, err = m.connect(ctx, id, transport.DialTarget{Name: node, Addr: addr}, purpose, guest, opts)
		if err == nil && bulk && m.isHeartbeatOnly(conn.LocalAddr()) { // the path has had no lease connection yet, which would have shown this
			conn.Close()
			conn, err = nil, errHeartbeatOnly(node)
		}
		if err == nil || errors.As(err, &refused) || ctx.Err() != nil {
			break
		}
		m.distrustPath(node, addr)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.dialFailed[node] = err != nil && refused == nil
	return conn, err
}

// distrustPath restarts a path's pathSettleTime. Its lease connection can outlive a firewall rule that
// stops new connections.
func (m *Members) distrustPath(node, addr string) {
	m.observed.mu.Lock()
	defer m.observed.mu.Unlock()
	for i, path := range m.observed.of(node) {
		if path.Addr == addr && path.Up {
			m.observed.of(node)[i].Since = time.Now()
		}
	}
}

// dialOrder returns the addresses to try: those of the usable paths that are up or, if none is, of
// all usable paths.
func dialOrder(paths []PathStatus, bulk bool) []string {
	var up, all []string
	for _, p := range paths {
		if bulk && p.HeartbeatOnly {
			continue
		}
		if all = append(all, p.Addr); p.Up {
			up = append(up, p.Addr)
		}
	}
	if len(up) > 0 {
		return up
	}
	return all
}

// pathSettleTime is how long a path must be up before replication returns to it. Each change of
// path costs a short resync, so a flapping path must not attract replication.
const pathSettleTime = 30 * time.Second

// HasBetterPath reports whether replication should leave its connection to remote, because a
// preferred path has been up for pathSettleTime or its own path is now reserved for heartbeats.
func (m *Members) HasBetterPath(node string, remote net.Addr) bool {
	return hasBetterPath(m.peerPaths(node), remote.String(), time.Now())
}

func hasBetterPath(paths []PathStatus, remote string, now time.Time) bool {
	best, current := ReplicationPath(paths), slices.IndexFunc(paths, func(p PathStatus) bool { return p.remote == remote })
	if best < 0 || current < 0 || paths[best].remote == remote {
		return false
	}
	return paths[current].HeartbeatOnly || best < current && now.Sub(paths[best].Since) >= pathSettleTime
}

// isHeartbeatOnly reports whether this node keeps replication off the local address of a
// connection. One node's setting thereby covers both directions.
func (m *Members) isHeartbeatOnly(local net.Addr) bool {
	reserved := false
	for _, path := range m.paths {
		if ip := ipOf(path.Addr); ip.IsValid() && ip == ipOf(local.String()) {
			if !path.HeartbeatOnly {
				return false
			}
			reserved = true
		}
	}
	return reserved
}

// ipOf returns the IP address of ADDR:PORT, or the zero Addr if ADDR is a host name.
func ipOf(addr string) netip.Addr {
	parsed, _ := netip.ParseAddrPort(addr)
	return parsed.Addr().Unmap().WithZone("")
}

// interfaceWithAddr returns the name of the interface that has a local address, or "".
func interfaceWithAddr(local net.Addr) string {
	name, _ := network.InterfaceWithAddr(ipOf(local.String()))
	return name
}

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
	anyUp := e.peers.Members.setPathUp(string(partner), path, up)
	if up {
		e.peers.TriggerSyncWith(string(partner))
	}
	e.peers.core.SubmitToPair(partner, ha.PeerLink{Up: anyUp})
}
