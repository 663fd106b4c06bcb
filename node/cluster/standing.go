package cluster

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/transport"
	"vmctl/node/transport/lineage"
)

// StartGate begins this agent's run, given the path of its database. It must precede every connection.
func (p *Peers) StartGate(databasePath string) error {
	m := p.Members
	m.gate.IsPresent = p.Presence.IsPresent
	m.gate.OnRefusal = func(name string, why lineage.Standing) { m.refusals.Store(name, Refusal{name, why, time.Now()}) }
	err := m.gate.Start(lineage.PlaceOf(databasePath), m.HasPeers())
	record, _ := m.MembershipAndTLSIdentity()
	m.requireInstallations(record)
	return err
}

// Gate returns what keeps out replaced hosts and copies of state directories, including this node's.
func (m *Members) Gate() *lineage.Gate { return m.gate }

// IsTrusted reports whether this node may vote and run guests: nothing suggests that its state directory is a copy or was replaced.
func (m *Members) IsTrusted() bool { return m.gate.Standing() == lineage.Trusted }

// IsTrusted is like Members.IsTrusted. A node that is not must also leave backup targets and virtual IPs alone.
func (p *Peers) IsTrusted() bool { return p.Members.IsTrusted() }

// Refusal says that this node has refused a host that uses the name of a node or the ID of a witness.
type Refusal struct {
	Name string
	Why  lineage.Standing
	at   time.Time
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
	conn, err := id.Dial(ctx, to, purpose, guest, opts)
	if len(to.Fingerprint) == 0 { // a witness can withhold its vote, but must not be able to stop a node's guests
		m.believeRefusal(err)
	}
	return conn, err
}

func (m *Members) believeRefusal(err error) {
	if refused := new(wire.RefusedError); errors.As(err, &refused) && lineage.Standing(refused.Code).IsFinal() {
		m.gate.ChangeStanding(lineage.Standing(refused.Code))
	}
}

// Probe returns nil if a node answers at addr and has nothing against this node's state directory. It works in any standing.
func (m *Members) Probe(ctx context.Context, node, addr string) error {
	id := m.Identity()
	if id == nil {
		return transport.ErrNoCluster
	}
	var gate transport.Gate = m.gate
	if !m.IsTrusted() {
		gate = showOnly{m.gate}
	}
	conn, err := id.Dial(ctx, transport.DialTarget{Name: node, Addr: addr, Gate: gate}, ConnPurposeRecordSync, "", wire.Options{})
	if err == nil {
		conn.Close()
	} else if refused := new(wire.RefusedError); errors.As(err, &refused) && refused.Code == lineage.CodeConfirmed {
		return nil
	}
	m.believeRefusal(err)
	return err
}

// showOnly is the gate of a node that is in no position to judge others.
type showOnly struct{ *lineage.Gate }

func (showOnly) Admit(transport.Remote) (context.Context, error) { return context.Background(), nil }

// memberAuthorizer does not call a host expelled that has taken a removed node's name before this node has heard of that.
type memberAuthorizer struct {
	transport.NodeAuthorizer
	members *Members
}

func (m *Members) authorizer() memberAuthorizer {
	return memberAuthorizer{transport.NodeAuthorizer{Identity: m.Identity, CheckMember: m.CheckIsMember}, m}
}

func (a memberAuthorizer) Authorize(hello wire.Hello, chain []*x509.Certificate) error {
	record, _ := a.members.MembershipAndTLSIdentity()
	if hello.Purpose == transport.PurposeJoin && !a.members.IsTrusted() {
		return errors.New("the cluster does not accept the state directory of that host; join through another member")
	}
	if record.Roster.IsActive() && hello.Installation > record.Joins && hello.Cluster == record.Identity.Cluster {
		return fmt.Errorf("node %s has not heard of the new host of node %q yet", a.members.self, hello.Node)
	}
	return a.NodeAuthorizer.Authorize(hello, chain)
}
