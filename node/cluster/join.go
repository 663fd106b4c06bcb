package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/vmihailenco/msgpack/v5"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/lease"
	"vmctl/node/model"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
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
		return errors.Join(err, pruneTokens(tx))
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
	Joins     uint64    `msgpack:"joins,omitempty"` // the cluster's count of joins, including this one
	// Mode is the cluster's tiebreaker (witness, fence, bias or none).
	// It does not configure the joining node, which learns the tiebreaker from the peer's
	// heartbeats. The join command only waits until the node has learned this value.
	Mode ha.TiebreakerMode `msgpack:"mode,omitempty"`
	// Roster is set by a cluster that has grown. Sponsor is the member that admits the node.
	Roster  *records.Roster `msgpack:"roster,omitempty"`
	Sponsor string          `msgpack:"sponsor,omitempty"`
	Keys    keyring.Keyring `msgpack:"keys"`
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
		return refuse(model.Conflict, "this cluster already has a node named %s; start the agent here with another --name, "+
			"or `name` in /etc/vmctl/vmctl.yaml", request.Node)
	}
	if other, ok := m.record.PeerOf(m.self); ok && other.Name != request.Node {
		return refuse(model.Conflict, "the cluster already has two nodes: %s and %s. To add a third, first run `vmctl cluster grow` on %[1]s. "+
			"If %[3]s replaces %[2]s, it must take over that node name, whatever its host name: "+
			"make sure that the old host stays off, set `name: %[2]s` in /etc/vmctl/vmctl.yaml on the new one, "+
			"run `systemctl restart vmctl`, and join with the same token",
			m.self, other.Name, request.Node)
	}
	if err := m.useToken(request, false); err != nil {
		return transport.JoinReply{}, err
	}
	record := m.record
	record.Members = []Member{m.ownMember(), {Name: request.Node, Addr: resolveAdvertised(request.Addr, from), Advertised: request.Addr, Paths: request.Paths}}
	if former, isReplaced := record.Keys.Pins[request.Node]; isReplaced {
		record.Joins = max(record.Joins, former.Installation)
		record.Keys.Pins = record.Keys.Pins.Barring(request.Node, record.Joins)
	}
	record.Joins++
	record.Members[1].Installation, request.Installation = record.Joins, record.Joins
	record.Keys.Pins = record.Keys.Pins.With(request.Node, m.identity.PinFor(request))
	extra, err := msgpack.Marshal(joinExtra{
		Members: record.Members, Witnesses: record.Witnesses, Joins: record.Joins, Mode: quorumMode, Roster: record.Roster, Keys: record.Keys,
	})
	if err != nil {
		return transport.JoinReply{}, fmt.Errorf("encode the members: %w", err)
	}
	reply, err := m.identity.IssueJoinReply(request, extra)
	if err != nil {
		return reply, err
	}
	return reply, m.save(record)
}

// AdmitToRoster handles a request to join a grown cluster. enrol adds the node to the roster, and is
// called only for a valid token. A node that was never heard from may repeat its request.
func (m *Members) AdmitToRoster(
	request transport.JoinRequest, from net.Addr, enrol func(member records.RosterMember, isRepeated bool) error,
) (transport.JoinReply, error) {
	if !IsValidNodeOrClusterName(request.Node) {
		return transport.JoinReply{}, &wire.RefusedError{Code: string(model.Usage), Message: fmt.Sprintf("node name %q is not usable", request.Node)}
	}
	m.admitMu.Lock()
	defer m.admitMu.Unlock()
	usedBy, err := m.checkToken(request)
	if err == nil {
		err = enrol(records.RosterMember{Name: request.Node, Addr: resolveAdvertised(request.Addr, from), Token: tokenKey(request)}, usedBy == request.Node)
	}
	if err == nil {
		err = m.useToken(request, true)
	}
	if err != nil {
		return transport.JoinReply{}, err
	}
	return m.certifyEnrolled(request)
}

// certifyEnrolled pins the key of a node that is in the roster, and issues its certificate.
func (m *Members) certifyEnrolled(request transport.JoinRequest) (reply transport.JoinReply, err error) {
	err = m.changeKeys(func(k *keyring.Keyring) error {
		r := m.record
		request.Installation = r.Roster.Installations[request.Node]
		pin := m.identity.PinFor(request)
		if k.Pins = k.Pins.With(request.Node, pin); !k.Pins.Live()[request.Node].IsSameKey(pin) {
			return model.Errorf(model.Conflict, "node %s was revoked, or has another key", request.Node).
				WithHint("Run `vmctl cluster remove %s --confirm-off` on a member, and join again.", request.Node)
		}
		extra, err := msgpack.Marshal(joinExtra{Members: r.Members, Witnesses: r.Witnesses, Joins: r.Joins, Roster: r.Roster, Sponsor: m.self, Keys: *k})
		if err != nil {
			return fmt.Errorf("encode the members: %w", err)
		}
		reply, err = m.identity.IssueJoinReply(request, extra)
		return err
	})
	return reply, err
}

// CheckJoinToken fails if a request's token is invalid. It does not use the token up.
func (m *Members) CheckJoinToken(request transport.JoinRequest) error {
	return m.db.View(func(tx *store.Tx) error {
		_, err := validToken(tx, request, false)
		return err
	})
}

// checkToken is like useToken, but leaves the token valid. It returns the node that has used it.
func (m *Members) checkToken(request transport.JoinRequest) (usedBy string, err error) {
	err = m.db.View(func(tx *store.Tx) error {
		token, err := validToken(tx, request, true)
		usedBy = token.UsedBy
		return err
	})
	return usedBy, err
}

// useToken marks a token as used, or returns why it is invalid.
func (m *Members) useToken(request transport.JoinRequest, mayRepeat bool) error {
	return m.db.Update(func(tx *store.Tx) error {
		token, err := validToken(tx, request, mayRepeat)
		if token.UsedBy = request.Node; err == nil {
			_, err = tokenTable.Put(tx, tokenKey(request), token)
		}
		return err
	})
}

func tokenKey(request transport.JoinRequest) string {
	return transport.OneTimeToken{Secret: request.Secret}.SecretHash()
}

func validToken(tx *store.Tx, request transport.JoinRequest, mayRepeat bool) (joinToken, error) {
	row, err := tokenTable.Get(tx, tokenKey(request))
	switch {
	case errors.Is(err, store.ErrNotFound):
		err = &wire.RefusedError{Code: string(model.Unsafe), Message: "the token is not from this cluster; create one with `vmctl cluster token`"}
	case err != nil:
	case row.Value.UsedBy != "" && !(mayRepeat && row.Value.UsedBy == request.Node):
		message := fmt.Sprintf("the token was used already, by %s; create a new one with `vmctl cluster token`", row.Value.UsedBy)
		err = &wire.RefusedError{Code: string(model.Unsafe), Message: message}
	case row.Value.IsVoid:
		err = &wire.RefusedError{Code: string(model.Unsafe), Message: "the token has ended with a change of the keys; create a new one with `vmctl cluster token`"}
	case time.Now().After(row.Value.Expires) || time.Until(row.Value.Expires) > 2*tokenTTL: // or the clock was far ahead
		err = &wire.RefusedError{Code: string(model.Unsafe), Message: "the token has expired; create a new one with `vmctl cluster token`"}
	}
	return row.Value, err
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

// Admission is a cluster's consent to a join. It takes effect with Enter.
type Admission struct {
	Mode    ha.TiebreakerMode // the pair's tiebreaker, or "" if that is not known
	record  MembershipRecord
	sponsor string
}

// RequestAdmission asks the node at the given address to admit this node. guestNames are the
// names of this node's guests.
func (m *Members) RequestAdmission(ctx context.Context, memberAddr, tokenText string, guestNames []string, encryption transport.JoinEncryption,
) (Admission, error) {
	m.mu.Lock()
	record, addr := m.record, m.addr
	m.mu.Unlock()
	if len(record.Members) > 0 {
		return Admission{}, model.Errorf(model.Conflict, "join through %s: this node is already in cluster %s", memberAddr, record.Identity.ClusterName).
			WithHint("To leave that cluster, use `vmctl cluster leave`.")
	}
	if addr == "" {
		return Admission{}, model.Errorf(model.Conflict, "join through %s: this agent does not listen for other nodes", memberAddr).
			WithHint("Start the agent with --listen ADDR:PORT.")
	}
	if isOwnAddr(memberAddr, addr) || slices.ContainsFunc(m.paths, func(own transport.Path) bool { return isOwnAddr(memberAddr, own.Addr) }) {
		return Admission{}, model.Errorf(model.Unreachable, "join through %s: that is the address of this node itself", memberAddr).
			WithHint("Give the address of another member.")
	}
	token, err := transport.ParseOneTimeToken(tokenText, transport.JoinToken)
	if err != nil {
		return Admission{}, model.Errorf(model.Usage, "%v", err)
	}
	request := transport.JoinRequest{
		Node: m.self, Addr: addr, Paths: m.ownPaths(), GuestNames: nameHashes(guestNames),
		Protocol: protocol.Current, JoinFlags: protocol.OwnJoinFlags, JoinEncryption: encryption,
	}
	id, extraBytes, err := transport.JoinCluster(ctx, m.network, memberAddr, token, request)
	if err != nil {
		return Admission{}, ConnectErrorWithHint(err,
			"Check that the agent there runs, that it listens on that address (`vmctl cluster status`), and that the port is open.",
			"Get a token with `vmctl cluster token` on the node with that address. Revoking or removing a host, and rotating the keys, end all tokens.")
	}
	var extra joinExtra
	if err := wire.Decode(extraBytes, &extra); err != nil {
		return Admission{}, fmt.Errorf("read the members from %s: %w", memberAddr, err)
	}
	for i := range extra.Members {
		if extra.Members[i].Name != m.self {
			extra.Members[i].Addr = preferDialedAddr(extra.Members[i].Addr, memberAddr)
		}
	}
	record = MembershipRecord{
		Identity: id.Credentials, Members: extra.Members, Witnesses: extra.Witnesses, Joins: extra.Joins, Roster: extra.Roster, Keys: extra.Keys,
	}
	return Admission{extra.Mode, record, extra.Sponsor}, nil
}

// Enter makes this node a member, in one transaction with the given change. The caller must be on the lease core's goroutine, and reload the core.
func (m *Members) Enter(a Admission, with func(*store.Tx) error) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.identity != nil {
		return model.Errorf(model.Conflict, "join: this node has entered cluster %s meanwhile", m.record.Identity.ClusterName)
	}
	if !a.record.Roster.IsActive() {
		return m.save(a.record, with)
	}
	return m.save(a.record, with, func(tx *store.Tx) error { return lease.MigrateToSeats(tx, ha.NodeID(m.self), ha.NodeID(a.sponsor)) })
}

// Joins returns how often a node has joined the cluster.
func (a Admission) Joins() uint64 { return a.record.Joins }

// Roster returns the cluster's ID, and its roster or nil.
func (a Admission) Roster() (clusterID string, _ *records.Roster) {
	return a.record.Identity.Cluster, a.record.Roster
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
			Hint: "If the agent there runs, set the NICs of both hosts to the MTU of the switch between them, usually 1500: " +
				"`ip link set dev eno1 mtu 1500`, and the same in the network configuration."}
	case errors.Is(err, transport.ErrUnreachable):
		return &model.Error{Code: model.Unreachable, Message: err.Error(), Hint: unreachableHint}
	}
	return err
}

// GuestNameHash shortens a name for a JoinRequest, which must fit into a small frame with a thousand of them.
func GuestNameHash(name string) uint64 { return xxhash.Sum64String(name) }

func nameHashes(names []string) (hashes []uint64) {
	for _, name := range names {
		hashes = append(hashes, GuestNameHash(name))
	}
	return hashes
}
