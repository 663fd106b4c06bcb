package cluster

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/transport"
	"vmctl/node/transport/lineage"
	"vmctl/node/vote"
	"vmctl/store"
)

// StartGate begins this agent's run, given the path of its database and the ID of the host's boot. It must precede every connection.
func (p *Peers) StartGate(databasePath, bootID string) error {
	m := p.Members
	place := lineage.PlaceOf(databasePath)
	place.Boot = bootID
	err := m.gate.Start(place, m.HasPeers())
	record, _ := m.MembershipAndTLSIdentity()
	m.requireInstallations(record)
	return err
}

// Gate returns what keeps out replaced hosts and copies of state directories, including this node's.
func (m *Members) Gate() *lineage.Gate { return m.gate }

// IsTrusted reports whether this node may connect and vote: nothing suggests that its state directory is a copy or was replaced.
func (m *Members) IsTrusted() bool { return m.gate.Standing() == lineage.Trusted }

// IsTrusted reports whether this node may run guests, fence its peer, and use backup targets and virtual IPs.
func (p *Peers) IsTrusted() bool { return p.Members.IsTrusted() && !p.Members.IsShutOut() }

// CountVote makes a transaction that stores a vote tell this state directory from its older copies.
func (p *Peers) CountVote(tx *store.Tx) error { return p.Members.gate.CountVote(tx, "") }

// CountThirdVote is like CountVote, for a vote that this node gives to two others.
func (p *Peers) CountThirdVote(tx *store.Tx, cluster string) error {
	return p.Members.gate.CountVote(tx, cluster)
}

// NoteDiskWrite does the same for a write to a replicated disk, within a second. It does not block.
func (p *Peers) NoteDiskWrite() { p.Members.gate.NoteDiskWrite() }

// Refusal says that this node has refused a host that uses the name of a node or the ID of a witness.
type Refusal struct {
	Name string
	Why  lineage.Standing
	at   time.Time
}

func (m *Members) noteRefusal(name string, why lineage.Standing) {
	m.refusals.Store(name, Refusal{name, why, time.Now()})
}

// RecentRefusals returns the last refusal of each name within the given time.
func (m *Members) RecentRefusals(within time.Duration) (list []Refusal) {
	for _, value := range m.refusals.Range {
		if refusal := value.(Refusal); time.Since(refusal.at) < within {
			list = append(list, refusal)
		}
	}
	return list
}

func (m *Members) requireInstallations(record MembershipRecord) {
	for _, member := range record.Members {
		m.gate.Require(record.Identity.Cluster, member.Name, member.Installation)
	}
	for node, barred := range record.Keys.Pins.Bars() {
		m.gate.Require(record.Identity.Cluster, node, barred)
	}
}

// ShutOutPeer refuses the present host of a pair's other node for good. Its name stays reserved for the next host that joins.
func (m *Members) ShutOutPeer(node string) error {
	return m.changeMember(node, func(member *Member) { member.Installation = m.record.Joins + 1 })
}

// changeMember calls change with m.mu held, and stores the result.
func (m *Members) changeMember(node string, change func(*Member)) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	record := m.record
	i := slices.IndexFunc(record.Members, func(member Member) bool { return member.Name == node })
	if i < 0 {
		return fmt.Errorf("node %s is not a member of the cluster", node)
	}
	record.Members = slices.Clone(record.Members)
	change(&record.Members[i])
	return m.save(record)
}

var errNotTrusted = fmt.Errorf("the cluster does not accept this node's state directory, so the other end %w", transport.ErrUnreachable)

// connect dials a node or a witness, unless this node is in doubt.
func (m *Members) connect(
	ctx context.Context, id *transport.TLSIdentity, to transport.DialTarget, purpose, guest string, opts wire.Options,
) (*wire.Conn, error) {
	if !m.IsTrusted() {
		return nil, errNotTrusted
	}
	to.Gate = m.gate
	to.Links = &m.linkShares
	began := time.Now()
	conn, err := m.dialWithCurrentKey(ctx, id, to, purpose, guest, opts)
	isToAnyWitness := len(to.Fingerprint) > 0 && (purpose == vote.PurposeSweep || purpose == transport.PurposePins)
	if !isToAnyWitness { // a former witness has no say
		m.heedAnswer(id, to, began, err)
	}
	return conn, err
}

// dialWithCurrentKey repeats a handshake that this node's own rotation has overtaken. The other end takes the former key for that of a copy.
func (m *Members) dialWithCurrentKey(
	ctx context.Context, id *transport.TLSIdentity, to transport.DialTarget, purpose, guest string, opts wire.Options,
) (*wire.Conn, error) {
	to.Network = m.network
	for {
		conn, err := id.Dial(ctx, to, purpose, guest, opts)
		current := m.Identity()
		if err == nil || current == nil || current.Cluster != id.Cluster || bytes.Equal(current.Key, id.Key) {
			return conn, err
		}
		id = current
	}
}

// heedAnswer acts on the result of a handshake that was made as id. A witness must not be able to shut a running host out for good,
// so it can call this one a copy only in its first answer after a boot, which is when a clone begins.
func (m *Members) heedAnswer(id *transport.TLSIdentity, to transport.DialTarget, began time.Time, err error) {
	code := refusalCode(err)
	isWitness := len(to.Fingerprint) > 0
	isFirstAfterBoot := m.gate.HasRebooted() && !m.isVouchedFor.Load()
	if code == transport.CodeReplaced && !isWitness {
		defer m.acceptBars(id, err) // it waits for the disk, and the guests must stop first
	}

	switch {
	case m.Identity() == nil: // this node has left meanwhile
	case err == nil && isWitness:
		m.isVouchedFor.Store(true)
	case code == lineage.CodeWitnessCopied && isWitness:
		m.noteRefusal(to.Name, lineage.Copied)
	case isExpulsion(err) && !isWitness:
		m.acceptExpulsion(id)
	case lineage.Standing(code).IsFinal() && !isWitness, code == string(lineage.Copied) && isFirstAfterBoot:
		m.acceptVerdict(lineage.Standing(code), began)
	}
}

func refusalCode(err error) string {
	refused := new(wire.RefusedError)
	errors.As(err, &refused)
	return refused.Code
}

// Probe returns nil if a voter answers and has nothing against this node's state directory. It takes the name of a node or the
// ID of a witness, and works in any standing.
func (m *Members) Probe(ctx context.Context, voter string) error {
	record, _ := m.MembershipAndTLSIdentity()
	if w, ok := record.Witness(ha.NodeID(voter)); ok {
		return m.ProbeWitness(ctx, w)
	}
	return m.ProbeAt(ctx, voter, m.AddrOf(voter))
}

// ProbeWitness is like Probe for a witness at the address in w.
func (m *Members) ProbeWitness(ctx context.Context, w Witness) error {
	return m.probe(ctx, transport.DialTarget{Name: w.ID, Addr: w.Addr, Fingerprint: w.Fingerprint}, vote.PurposeSweep)
}

// ProbeAt is like Probe for a node at the given address.
func (m *Members) ProbeAt(ctx context.Context, node, addr string) error {
	return m.probe(ctx, transport.DialTarget{Name: node, Addr: addr}, ConnPurposeRecordSync)
}

func (m *Members) probe(ctx context.Context, to transport.DialTarget, purpose string) error {
	began, id := time.Now(), m.Identity()
	if id == nil {
		return transport.ErrNoCluster
	}
	if to.Gate = m.gate; !m.IsTrusted() {
		to.Gate = showOnly{m.gate}
	}
	conn, err := m.dialWithCurrentKey(ctx, id, to, purpose, "", wire.Options{})
	m.heedAnswer(id, to, began, err)
	if err == nil {
		conn.Close()
	} else if refusalCode(err) == lineage.CodeConfirmed {
		return nil
	}
	return err
}

// showOnly is the gate of a node that is in no position to judge others.
type showOnly struct{ *lineage.Gate }

func (showOnly) Admit(transport.Remote) (context.Context, wire.Progress, error) {
	return context.Background(), nil, nil
}

// AfterVetting delays a handler of votes until the other voters have had their chance to refuse this node.
func (p *Peers) AfterVetting(handler transport.ConnHandler) transport.ConnHandler {
	return func(ctx context.Context, conn *wire.Conn, hello wire.Hello) {
		p.Members.gate.AwaitVetting(ctx)
		handler(ctx, conn, hello)
	}
}

// memberAuthorizer does not call a host expelled that has taken a removed node's name before this node has heard of that.
type memberAuthorizer struct {
	transport.NodeAuthorizer
	members *Members
}

func (m *Members) authorizer() memberAuthorizer {
	return memberAuthorizer{transport.NodeAuthorizer{Identity: m.Identity, CheckMember: m.CheckIsMember}, m}
}

func (a memberAuthorizer) authorizeMember(hello wire.Hello, chain []*x509.Certificate) error {
	record, id := a.members.MembershipAndTLSIdentity()
	if id == nil {
		return transport.ErrNoCluster
	}
	if hello.Purpose == transport.PurposeJoin && !a.members.IsTrusted() {
		return errors.New("the cluster does not accept the state directory of that host; join through another member")
	}
	if record.Roster.IsActive() && hello.Installation > record.Joins && hello.Cluster == record.Identity.Cluster {
		return fmt.Errorf("node %s has not heard of the new host of node %q yet", a.members.self, hello.Node)
	}
	err := a.NodeAuthorizer.Authorize(hello, chain)
	// A handshake with the former key of a node that is up has merely been overtaken by its rotation.
	if former, ok := errors.AsType[*transport.FormerKeyError](err); ok && !(former.IsSameHost && a.members.presence.IsPresent(hello.Node)) {
		a.members.noteRefusal(hello.Node, lineage.Standing(former.Code()))
	}
	return cmp.Or(err, a.members.checkProtocol(hello.Node, hello.Purpose))
}
