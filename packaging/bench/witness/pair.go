package main

import (
	"context"
	"crypto/x509"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/google/uuid"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/lease"
	"vmctl/node/transport"
	"vmctl/vm/guard"
)

// node simulates one host of a two-node cluster: its lease state machine (core) and its connection
// to the witness.
type node struct {
	self   ha.NodeID
	core   *ha.LeaseCore
	links  *lease.Links
	peer   *node
	events chan ha.Event
	stats  *heartbeatStats

	mu   sync.Mutex
	sent map[uint64]time.Time // send times of unacknowledged heartbeats, by sequence number
}

// newIdentityPair creates the identities of a two-node cluster.
func newIdentityPair(name string) (a, b *transport.TLSIdentity, err error) {
	if a, err = transport.NewClusterIdentity(uuid.NewString(), name, name+"-host-a"); err != nil {
		return nil, nil, err
	}
	key, err := transport.NewPrivateKeyDER()
	if err != nil {
		return nil, nil, err
	}
	private, err := x509.ParseECPrivateKey(key)
	if err != nil {
		return nil, nil, err
	}
	public, err := x509.MarshalPKIXPublicKey(&private.PublicKey)
	if err != nil {
		return nil, nil, err
	}
	reply, err := a.IssueJoinReply(transport.JoinRequest{Node: name + "-host-b", PublicKey: public}, nil)
	if err != nil {
		return nil, nil, err
	}
	reply.Credentials.Node, reply.Credentials.Key = name+"-host-b", key
	b, err = transport.ParseTLSIdentity(reply.Credentials)
	return a, b, err
}

// newNode creates a node whose only network connection is the one to the witness.
func newNode(ctx context.Context, id, other *transport.TLSIdentity, to transport.DialTarget, stats *heartbeatStats) (*node, error) {
	n := &node{
		self: ha.NodeID(id.Node), events: make(chan ha.Event, 1024), sent: map[uint64]time.Time{}, stats: stats,
	}
	cluster := ha.ClusterConfig{
		Gen: 1, By: "a", Nodes: [2]ha.NodeID{n.self, ha.NodeID(other.Node)},
		Mode: ha.ModeWitness, Witness: ha.NodeID(transport.WitnessID(to.Fingerprint)),
	}
	core, err := ha.NewLeaseCore(ha.LeaseCoreSetup{
		Self: n.self, AgentStartCount: 1, Timing: ha.DefaultLeaseTiming(), Start: ha.Time(guard.BoottimeNS()), Cluster: cluster,
	})
	if err != nil {
		return nil, err
	}
	n.core = core
	n.links = lease.NewLinks(ctx, witnessDialer{id, to}, n, slog.New(slog.DiscardHandler))
	return n, nil
}

// witnessDialer implements lease.Dialer.
type witnessDialer struct {
	id      *transport.TLSIdentity
	witness transport.DialTarget
}

func (witnessDialer) PathCount(ha.NodeID) int { return 1 }

func (d witnessDialer) DialVoter(ctx context.Context, _, _ ha.NodeID, _ int) (*wire.Conn, error) {
	return d.id.Dial(ctx, d.witness, lease.ConnectionPurpose, "", lease.WitnessConnOptions())
}

func (n *node) LeaseDuration() time.Duration { return ha.DefaultLeaseTiming().Lease }

func (n *node) LinkChanged(_, _ ha.NodeID, _ int, up bool) { n.enqueue(ha.WitnessLink{Up: up}) }

func (n *node) enqueue(event ha.Event) {
	select {
	case n.events <- event:
	default:
	}
}

// Deliver records the latency of an acknowledgement and queues the message for the lease
// state machine.
func (n *node) Deliver(_ ha.NodeID, m ha.Message) {
	if ack, ok := m.(ha.Ack); ok {
		n.mu.Lock()
		if at, known := n.sent[ack.Seq]; known {
			n.stats.addLatency(time.Since(at))
			delete(n.sent, ack.Seq)
		}
		n.mu.Unlock()
	}
	n.enqueue(ha.Received{Message: m})
}

// run waits for delay, takes ownership of the given number of guests, and drives the lease state
// machine until ctx is cancelled.
func (n *node) run(ctx context.Context, guests int, delay time.Duration) {
	select {
	case <-time.After(delay):
	case <-ctx.Done():
		return
	}
	for range guests {
		n.step(ha.AddGuest{Record: ha.GuestRecord{Guest: ha.GuestID(uuid.NewString()), Run: true, Level: ha.LevelResume}})
	}
	n.step(ha.PeerLink{Up: true})
	ticker := time.NewTicker(ha.DefaultLeaseTiming().Tick)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case event := <-n.events:
			n.step(event)
		case <-ticker.C:
			n.step(ha.Tick{})
		}
	}
}

// step feeds an event to the lease state machine and performs the resulting actions. It simulates a
// guard that accepts each lease deadline immediately, and a replica that is in sync.
func (n *node) step(event ha.Event) {
	for _, action := range n.core.Step(ha.Time(guard.BoottimeNS()), event) {
		switch a := action.(type) {
		case ha.Send:
			n.send(a)
		case ha.RenewLease:
			if a.Arm != 0 {
				n.enqueue(ha.GuardEnforcesLease{Guest: a.Guest, EnforcementRequestID: a.Arm})
			}
		case ha.RecordChangeReplicated:
			if a.Rev == 1 {
				n.enqueue(ha.ReplicaState{Guest: a.Guest, Epoch: a.Epoch, InSync: true})
			}
		}
	}
}

func (n *node) send(a ha.Send) {
	if a.To == n.peer.self {
		n.peer.enqueue(ha.Received{Message: a.Message})
		return
	}
	if hb, ok := a.Message.(ha.Heartbeat); ok {
		n.mu.Lock()
		n.sent[hb.Seq] = time.Now()
		n.mu.Unlock()
		n.stats.countSent()
	}
	n.links.Send(n.peer.self, a.To, a.Message)
}

// enrol enrols a cluster with the witness at addr, using the token in the witness's state directory
// dir.
func enrol(ctx context.Context, id *transport.TLSIdentity, addr, dir string) error {
	token, err := readToken(dir)
	if err == nil {
		_, err = id.EnrolWithWitness(ctx, addr, token)
	}
	if err != nil {
		return fmt.Errorf("enrol %s: %w", id.ClusterName, err)
	}
	return nil
}
