package cluster

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store"
)

// ConnPurposeDirectory identifies the calls with which nodes tell each other addresses and join tokens.
const ConnPurposeDirectory = "directory"

const (
	directoryTimeout = time.Second
	searchInterval   = 3 * time.Second
)

type directoryMessage struct {
	// Addrs, in an answer, holds the addresses of the nodes that the sender reaches.
	Addrs    map[string]string `msgpack:"addrs,omitempty"`
	TokenKey string            `msgpack:"token_key,omitempty"`
	Token    *sharedToken      `msgpack:"token,omitempty"` // nil if the sender does not know it
}

// sharedToken is a joinToken that does not depend on the sender's clock.
type sharedToken struct {
	Remaining time.Duration `msgpack:"remaining"`
	UsedBy    string        `msgpack:"used_by"`
	IsVoid    bool          `msgpack:"void,omitempty"`
}

// ServeDirectory is a transport.ConnHandler.
func (p *Peers) ServeDirectory(_ context.Context, conn *wire.Conn, hello wire.Hello) {
	conn.SetTimeouts(directoryTimeout, directoryTimeout)
	var request directoryMessage
	err := transport.ServeCall(conn, &request, func() (_ any, err error) {
		answer := directoryMessage{Addrs: map[string]string{}}
		for _, node := range p.Reachable() {
			answer.Addrs[node] = p.Members.AddrOf(node)
		}
		answer.Token, err = p.Members.mergeToken(request.TokenKey, request.Token)
		return answer, err
	})
	if err != nil {
		p.Syncer.log.Debug("cannot answer a directory request", "node", hello.Node, "error", err)
	}
}

func (p *Peers) askDirectory(ctx context.Context, node string, request directoryMessage) (answer directoryMessage, _ error) {
	ctx, cancel := context.WithTimeout(ctx, directoryTimeout)
	defer cancel()
	conn, err := p.Dial(ctx, node, ConnPurposeDirectory, "", wire.Options{ReadTimeout: directoryTimeout, WriteTimeout: directoryTimeout})
	if err != nil {
		return answer, err
	}
	defer conn.Close()
	err = transport.Call(conn, request, &answer)
	return answer, err
}

// NotAnswering asks all other nodes, and returns those that do not answer.
func (p *Peers) NotAnswering(ctx context.Context) []string {
	answering := AskAll(p.Reachable(), func(node string) (string, error) {
		_, err := p.askDirectory(ctx, node, directoryMessage{})
		return node, err
	})
	return slices.DeleteFunc(p.Names(), func(node string) bool { return slices.Contains(answering, node) })
}

// ShareToken has this node and all reachable ones agree on whether a join token exists and was used.
func (p *Peers) ShareToken(ctx context.Context, secret []byte) {
	key := transport.OneTimeToken{Secret: secret}.SecretHash()
	own, _ := p.Members.mergeToken(key, nil) // the check of the token reports a failing store
	AskAll(p.Reachable(), func(node string) (*sharedToken, error) {
		answer, err := p.askDirectory(ctx, node, directoryMessage{TokenKey: key, Token: own})
		if err != nil {
			return nil, err
		}
		return p.Members.mergeToken(key, answer.Token)
	})
}

// mergeToken stores what another node knows of a token, and returns what this node knows then.
func (m *Members) mergeToken(key string, theirs *sharedToken) (merged *sharedToken, err error) {
	if key == "" {
		return nil, nil
	}
	err = m.db.UpdateIfChanged(func(tx *store.Tx) error {
		row, err := tokenTable.Get(tx, key)
		switch isUnknown := errors.Is(err, store.ErrNotFound); {
		case isUnknown && theirs == nil:
			return nil
		case isUnknown:
			row.Value = joinToken{Expires: time.Now().Add(theirs.Remaining), UsedBy: theirs.UsedBy, IsVoid: theirs.IsVoid}
			_, err = tokenTable.Put(tx, key, row.Value)
		case err == nil && theirs != nil && row.Value.UsedBy == "" && theirs.UsedBy != "":
			row.Value.UsedBy = theirs.UsedBy
			_, err = tokenTable.Put(tx, key, row.Value)
		}
		merged = &sharedToken{Remaining: time.Until(row.Value.Expires), UsedBy: row.Value.UsedBy, IsVoid: row.Value.IsVoid}
		return err
	})
	return merged, err
}

// tokenMemory is how long an expired token is told apart from a foreign one.
const tokenMemory = 30 * 24 * time.Hour

func pruneTokens(tx *store.Tx) error {
	rows, err := tokenTable.List(tx, "")
	for _, row := range rows {
		if time.Since(row.Value.Expires) > tokenMemory {
			err = errors.Join(err, tokenTable.Delete(tx, row.Key))
		}
	}
	return err
}

// Reconnect finds the member that answers at addr, and exchanges addresses with it.
func (p *Peers) Reconnect(ctx context.Context, addr string) error {
	var failure error
	for _, node := range p.Names() {
		if failure = p.follow(ctx, node, addr); failure == nil || !errors.Is(failure, transport.ErrUntrusted) { // else it is another node
			break
		}
	}
	if failure == nil {
		return nil
	}
	_, cluster, _ := p.Cluster()
	who, where := "no other member answers", "another member"
	if peer, paired := p.Members.Peer(); paired {
		who, where = "its partner "+peer.Name+" does not answer", peer.Name
	}
	return model.Errorf(model.Conflict, "join through %s: this node is already in cluster %s, and %s there: %v", addr, cluster, who, failure).
		WithHint("Give the address at which %s listens. To leave the cluster, use `vmctl cluster leave`.", where)
}

// follow stores a node's address if it answers there, and tells it this node's address.
func (p *Peers) follow(ctx context.Context, node, addr string) error {
	err := p.Members.ProbeAt(ctx, node, addr)
	if err == nil && addr != p.Members.AddrOf(node) {
		err = p.Members.changeMember(node, func(member *Member) { member.Addr = addr })
	}
	if err == nil && p.SyncWith(ctx, node) == nil && p.Members.IsGrown() {
		p.MarkSeen(node)
	}
	return err
}

// SearchLostNodes looks for the unreachable members until ctx is done.
func (p *Peers) SearchLostNodes(ctx context.Context) {
	task.Every(ctx, searchInterval, func() {
		reachable, hints := p.Reachable(), directoryMessage{}
		if !p.Members.IsTrusted() || len(reachable) == len(p.Names()) {
			return
		}
		if len(reachable) > 0 {
			hints, _ = p.askDirectory(ctx, reachable[rand.N(len(reachable))], directoryMessage{})
		}
		var searches sync.WaitGroup
		defer searches.Wait()
		for _, node := range slices.DeleteFunc(p.Names(), p.IsReachable) {
			searches.Go(func() { p.search(ctx, node, hints.Addrs[node]) })
		}
	})
}

// search looks for a node at its known address, in case it is this node that has moved, and at hint, where another node
// reaches it. If another host has its address, the hosts may have exchanged theirs.
func (p *Peers) search(ctx context.Context, node, hint string) {
	known := p.Members.AddrOf(node)
	if p.Members.IsGrown() && p.SyncWith(ctx, node) == nil || hint != "" && hint != known && p.follow(ctx, node, hint) == nil {
		return
	}
	if !errors.Is(p.Members.ProbeAt(ctx, node, known), transport.ErrUntrusted) || p.IsRevoked(node) {
		return
	}
	record, _ := p.Members.MembershipAndTLSIdentity()
	addrs := []string{record.ReachedAt}
	for _, other := range p.Names() {
		addrs = append(addrs, p.Members.AddrOf(other))
	}
	for _, addr := range addrs {
		if addr != "" && addr != known && p.follow(ctx, node, addr) == nil {
			return
		}
	}
}

// setReachedAt stores the local address of a connection from another node. That of a node with several paths would keep changing.
func (m *Members) setReachedAt(local net.Addr) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	record := m.record
	if record.ReachedAt = local.String(); record.ReachedAt == m.record.ReachedAt || len(m.paths) > 1 || m.identity == nil {
		return nil
	}
	return m.save(record)
}

// witnessAddr is what this agent has found out about the addresses of a witness. A node that has missed a move of the witness
// passes on the former address, so only a connection shows which one is right.
type witnessAddr struct {
	working, other string
	resolved       string // the remote end of the last connection
}

func (m *Members) witnessAddr(id string) witnessAddr {
	stored, _ := m.witnessAddrs.Load(id)
	known, _ := stored.(witnessAddr)
	return known
}

// SetWitness stores a witness at the address that the user has given. That counts as working until a connection fails, or else the
// other nodes would bring the former address back for as long as it works too.
func (m *Members) SetWitness(w Witness) error {
	m.witnessAddrs.Store(w.ID, witnessAddr{working: w.Addr})
	return m.AddWitnesses([]Witness{w})
}

// prefersWitnessAddr reports whether to replace the stored address of a witness. The other one is tried when a connection fails.
func (m *Members) prefersWitnessAddr(w Witness, offered string) bool {
	known := m.witnessAddr(w.ID)
	if offered == w.Addr {
		return false
	}
	if known.other = w.Addr; known.working == w.Addr {
		known.other = offered
	}
	m.witnessAddrs.Store(w.ID, known)
	return known.working != w.Addr
}

func (m *Members) dialWitness(ctx context.Context, id *transport.TLSIdentity, w Witness, purpose, partner string, opts wire.Options) (*wire.Conn, error) {
	dial := func(addr string) (*wire.Conn, error) {
		conn, err := m.connect(ctx, id, transport.DialTarget{Name: w.ID, Addr: addr, Fingerprint: w.Fingerprint}, purpose, partner, opts)
		m.mu.Lock()
		defer m.mu.Unlock()
		known := m.witnessAddr(w.ID)
		if err == nil {
			known.working, known.resolved = addr, conn.RemoteAddr().String()
		} else if known.working == addr {
			known.working = ""
		}
		m.witnessAddrs.Store(w.ID, known)
		return conn, err
	}
	conn, err := dial(w.Addr)
	if other := m.witnessAddr(w.ID).other; err != nil && other != "" && other != w.Addr {
		if moved, failure := dial(other); failure == nil {
			w.Addr = other
			_ = m.AddWitnesses([]Witness{w}) // the connection works even if the address cannot be stored
			return moved, nil
		}
	}
	return conn, err
}
