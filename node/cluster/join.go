package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/ha"
	"vmctl/node/model"
	"vmctl/node/transport"
	"vmctl/snapshot/wire"
	"vmctl/store"
)

// tokenTTL is how long a join token is valid.
const tokenTTL = time.Hour

// NewJoinToken creates and stores a token that admits one node until the returned expiry time.
func (m *Members) NewJoinToken() (tokenText string, expiresAt time.Time, _ error) {
	_, id := m.MembershipAndTLSIdentity()
	if id == nil {
		return "", time.Time{}, NotInClusterError("make a token")
	}
	token, err := transport.NewOneTimeToken(transport.JoinToken, id.CACert)
	if err != nil {
		return "", time.Time{}, err
	}
	m.mu.Lock()
	token.Addr = transport.DialableAddr(m.addr)
	m.mu.Unlock()
	expires := time.Now().Add(tokenTTL)
	err = m.db.Update(func(tx *store.Tx) error {
		_, err := tokenTable.Create(tx, token.SecretHash(), joinToken{Expires: expires})
		return err
	})
	if err != nil {
		return "", time.Time{}, fmt.Errorf("store the token: %w", err)
	}
	return token.String(), expires, nil
}

// joinExtra is the cluster state that a joining node receives along with its identity.
type joinExtra struct {
	Members   []Member  `msgpack:"members"`
	Witnesses []Witness `msgpack:"witnesses"`
	Joins     uint64    `msgpack:"joins,omitempty"` // the cluster's count of joins, including this one; 0 from an earlier release
	// Mode is the cluster's tiebreaker (witness, fence, bias or none), or empty from an earlier
	// release. It does not configure the joining node, which learns the tiebreaker from the peer's
	// heartbeats. The join command only waits until the node has learned this value.
	Mode ha.TiebreakerMode `msgpack:"mode,omitempty"`
}

// AdmitJoiningNode handles a join request. The token is consumed and the node is durably recorded
// as a member before it receives its certificate.
func (m *Members) AdmitJoiningNode(request transport.JoinRequest, from net.Addr, quorumMode ha.TiebreakerMode) (transport.JoinReply, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	refuse := func(code model.Code, format string, args ...any) (transport.JoinReply, error) {
		return transport.JoinReply{}, &wire.RefusedError{Code: string(code), Message: fmt.Sprintf(format, args...)}
	}
	if m.identity == nil {
		return refuse(model.Conflict, "node %s is not in a cluster", m.self)
	}
	if !IsValidNodeOrClusterName(request.Node) {
		return refuse(model.Usage, "node name %q is not usable", request.Node)
	}
	if request.Node == m.self {
		return refuse(model.Conflict, "this cluster already has a node named %s; start the agent here with another --name, or `name` in /etc/vmctl/vmctl.yaml", request.Node)
	}
	if other, ok := m.record.PeerOf(m.self); ok && other.Name != request.Node {
		return refuse(model.Conflict, "the cluster already has two nodes: %s and %s. If %s replaces %[2]s, it must take over that node name, whatever its host name: "+
			"make sure that the old host stays off, set `name: %[2]s` in /etc/vmctl/vmctl.yaml on the new one, run `systemctl restart vmctl`, and join with the same token", m.self, other.Name, request.Node)
	}
	if err := m.useToken(transport.OneTimeToken{Secret: request.Secret}.SecretHash(), request.Node); err != nil {
		return transport.JoinReply{}, err
	}
	record := m.record
	record.Members = []Member{m.ownMember(), {Name: request.Node, Addr: resolveAdvertised(request.Addr, from), Told: request.Addr, Paths: request.Paths}}
	record.Joins++
	extra, err := msgpack.Marshal(joinExtra{record.Members, record.Witnesses, record.Joins, quorumMode})
	if err != nil {
		return transport.JoinReply{}, fmt.Errorf("encode the members: %w", err)
	}
	reply, err := m.identity.IssueJoinReply(request, extra)
	if err != nil {
		return reply, err
	}
	return reply, m.save(record)
}

// useToken marks a token as used, or returns why it is invalid.
func (m *Members) useToken(hash, node string) error {
	return m.db.Update(func(tx *store.Tx) error {
		row, err := tokenTable.Get(tx, hash)
		switch {
		case errors.Is(err, store.ErrNotFound):
			return &wire.RefusedError{Code: string(model.Unsafe), Message: "the token is not from this cluster; create one with `vmctl cluster token`"}
		case err != nil:
			return err
		case row.Value.UsedBy != "":
			return &wire.RefusedError{Code: string(model.Unsafe), Message: fmt.Sprintf("the token was used already, by %s; create a new one with `vmctl cluster token`", row.Value.UsedBy)}
		case time.Now().After(row.Value.Expires):
			return &wire.RefusedError{Code: string(model.Unsafe), Message: "the token has expired; create a new one with `vmctl cluster token`"}
		}
		row.Value.UsedBy = node
		_, err = tokenTable.Put(tx, hash, row.Value)
		return err
	})
}

// resolveAdvertised replaces a wildcard host in an advertised address with the source address of
// the connection.
func resolveAdvertised(advertised string, from net.Addr) string {
	_, port, err := net.SplitHostPort(advertised)
	if err != nil || !transport.HasWildcardHost(advertised) {
		return advertised
	}
	seen, _, err := net.SplitHostPort(from.String())
	if err != nil {
		return advertised
	}
	return net.JoinHostPort(seen, port)
}

// isOwnAddr reports whether addr refers to this node, which listens on own. That is the case if
// addr has the same port and one of this host's IP addresses.
func isOwnAddr(addr, own string) bool {
	host, port, err := net.SplitHostPort(addr)
	_, ownPort, ownErr := net.SplitHostPort(own)
	if err != nil || ownErr != nil || port != ownPort {
		return false
	}
	if addr == own {
		return true
	}
	localAddrs, _ := net.InterfaceAddrs()
	return slices.ContainsFunc(localAddrs, func(a net.Addr) bool {
		n, ok := a.(*net.IPNet)
		return ok && !n.IP.IsLoopback() && n.IP.Equal(net.ParseIP(host))
	})
}

// Join joins the cluster of the node at the given address and returns the cluster's tiebreaker
// mode, or "" if that is not known yet.
func (m *Members) Join(ctx context.Context, memberAddr, tokenText string) (ha.TiebreakerMode, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.identity != nil {
		return "", model.Errorf(model.Conflict, "join through %s: this node is already in cluster %s", memberAddr, m.record.Identity.ClusterName).
			WithHint("To leave that cluster, use `vmctl cluster leave`.")
	}
	if m.addr == "" {
		return "", model.Errorf(model.Conflict, "join through %s: this agent does not listen for a peer", memberAddr).
			WithHint("Start the agent with --listen ADDR:PORT.")
	}
	if isOwnAddr(memberAddr, m.addr) || slices.ContainsFunc(m.paths, func(own transport.Path) bool { return isOwnAddr(memberAddr, own.Addr) }) {
		return "", model.Errorf(model.Unreachable, "join through %s: that is the address of this node itself", memberAddr).
			WithHint("Give the address of the other node, where the token is from.")
	}
	token, err := transport.ParseOneTimeToken(tokenText, transport.JoinToken)
	if err != nil {
		return "", model.Errorf(model.Usage, "%v", err)
	}
	id, extraBytes, err := transport.JoinCluster(ctx, memberAddr, token, m.self, m.addr, m.OwnPaths()...)
	if err != nil {
		return "", ConnectErrorWithHint(err, "Check that the agent there runs, that it listens on that address (`vmctl cluster status`), and that the port is open.", "Get a token with `vmctl cluster token` on the node with that address.")
	}
	var extra joinExtra
	if err := wire.Decode(extraBytes, &extra); err != nil {
		return "", fmt.Errorf("read the members from %s: %w", memberAddr, err)
	}
	for i := range extra.Members {
		if extra.Members[i].Name != m.self {
			extra.Members[i].Addr = preferDialedAddr(extra.Members[i].Addr, memberAddr)
		}
	}
	return extra.Mode, m.save(MembershipRecord{Identity: id.Credentials, Members: extra.Members, Witnesses: extra.Witnesses, Joins: extra.Joins})
}

// SetPeerAddr stores a new address for the peer, after verifying that the peer answers there.
func (m *Members) SetPeerAddr(ctx context.Context, addr string) error {
	record, id := m.MembershipAndTLSIdentity()
	peerNode, ok := record.PeerOf(m.self)
	if id == nil || !ok {
		return model.Errorf(model.Conflict, "look for the peer at %s: this node has none", addr)
	}
	conn, err := id.Dial(ctx, transport.DialTarget{Name: peerNode.Name, Addr: addr}, ConnPurposeRecordSync, "", wire.Options{})
	if err != nil {
		return model.Errorf(model.Conflict, "join through %s: this node is already in cluster %s, and its peer %s does not answer there: %v", addr, record.Identity.ClusterName, peerNode.Name, err).
			WithHint("Give the address at which %s listens. To leave the cluster, use `vmctl cluster leave`.", peerNode.Name)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	record = m.record
	record.Members = slices.Clone(record.Members)
	for i := range record.Members {
		if record.Members[i].Name == peerNode.Name {
			record.Members[i].Addr = addr
		}
	}
	return errors.Join(conn.Close(), m.save(record))
}

// preferDialedAddr returns the advertised address, or the address just dialed if the advertised one
// is invalid or has a wildcard host.
func preferDialedAddr(advertised, dialed string) string {
	if _, _, err := net.SplitHostPort(advertised); err != nil || transport.HasWildcardHost(advertised) {
		return dialed
	}
	return advertised
}

// ConnectErrorWithHint converts a connection error to an API error. unreachableHint is shown if
// nothing answers, and wrongPeerHint if the answer comes from a host that did not issue the token.
func ConnectErrorWithHint(err error, unreachableHint, wrongPeerHint string) error {
	var refused *wire.RefusedError
	switch {
	case errors.As(err, &refused):
		return &model.Error{Code: model.ParseCode(refused.Code), Message: err.Error()}
	case errors.Is(err, transport.ErrUntrusted), errors.Is(err, transport.ErrToken):
		return &model.Error{Code: model.Unsafe, Message: err.Error(), Hint: wrongPeerHint}
	case errors.Is(err, transport.ErrHandshakeTimeout):
		return &model.Error{Code: model.Unreachable, Message: err.Error(),
			Hint: "If the agent there runs, set the NICs of both hosts to the MTU of the switch between them, usually 1500: `ip link set dev eno1 mtu 1500`, and the same in the network configuration."}
	case errors.Is(err, transport.ErrUnreachable):
		return &model.Error{Code: model.Unreachable, Message: err.Error(), Hint: unreachableHint}
	}
	return err
}
