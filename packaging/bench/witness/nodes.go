package witness

import (
	"context"
	"crypto/x509"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/uuid"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/lease"
	"vmctl/node/transport"
	"vmctl/vm/boottime"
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
		Self: n.self, AgentStartCount: 1, Timing: ha.DefaultLeaseTiming(), Start: ha.Time(boottime.NowNS()), Cluster: cluster,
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
	for _, action := range n.core.Step(ha.Time(boottime.NowNS()), event) {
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

// sendHeartbeats simulates a node in steady state without running the lease state machine: it sends
// the same heartbeats at the same rate. A thousand pairs of real state machines would load this
// machine more than the witness does.
func (n *node) sendHeartbeats(ctx context.Context, to ha.NodeID, guests int, delay time.Duration) {
	hb := ha.Heartbeat{From: n.self, Boot: 1, Cluster: ha.ClusterConfig{
		Gen: 1, By: "a", Nodes: [2]ha.NodeID{n.self, n.peer.self}, Mode: ha.ModeWitness, Witness: to,
	}}
	for range guests {
		hb.Renewals = append(hb.Renewals, ha.GuestRecord{
			Guest: ha.GuestID(uuid.NewString()), Epoch: 1, Rev: 3, Owner: n.self, Standby: n.peer.self, Arbiter: to,
			Run: true, Level: ha.LevelResume,
		})
	}
	timing := ha.DefaultLeaseTiming()
	next := time.NewTimer(delay)
	defer next.Stop()
	for {
		select {
		case <-n.events: // discard replies and link changes
		case <-next.C:
			hb.Seq++
			n.send(ha.Send{To: to, Message: hb})
			next.Reset(timing.Lease/3 + rand.N(timing.Tick)) // a real node delays a due heartbeat until its next tick
		case <-ctx.Done():
			return
		}
	}
}

func readToken(dir string) (transport.OneTimeToken, error) {
	data, err := os.ReadFile(filepath.Join(dir, "token"))
	if err != nil {
		return transport.OneTimeToken{}, err
	}
	return transport.ParseOneTimeToken(strings.TrimSpace(string(data)), transport.WitnessToken)
}

// enrolPairs creates n pairs of identities and enrols them with the witness.
func enrolPairs(ctx context.Context, n int, dir string) (pairs [][2]*transport.TLSIdentity, err error) {
	for i := range n {
		a, b, err := newIdentityPair(fmt.Sprintf("shop%d", i))
		if err != nil {
			return nil, err
		}
		token, err := readToken(dir)
		if err == nil {
			_, err = a.EnrolWithWitness(ctx, transport.TCP{}, listenAddr, token)
		}
		if err != nil {
			return nil, fmt.Errorf("enrol %s: %w", a.ClusterName, err)
		}
		pairs = append(pairs, [2]*transport.TLSIdentity{a, b})
	}
	return pairs, nil
}

func addPair(ctx context.Context, ids [2]*transport.TLSIdentity, realCore bool, dir string, answers *heartbeatStats, nodes *sync.WaitGroup) error {
	token, err := readToken(dir)
	if err != nil {
		return err
	}
	to := transport.DialTarget{Addr: listenAddr, Fingerprint: token.Fingerprint}
	a, err := newNode(ctx, ids[0], ids[1], to, answers)
	if err != nil {
		return err
	}
	b, err := newNode(ctx, ids[1], ids[0], to, answers)
	if err != nil {
		return err
	}
	a.peer, b.peer = b, a
	owns := map[*node]int{a: (*guests + 1) / 2, b: *guests / 2}
	for n, guests := range owns {
		delay := rand.N(ha.DefaultLeaseTiming().Lease / 3) // real hosts are not synchronized
		nodes.Go(func() {
			if realCore {
				n.run(ctx, guests, delay)
			} else {
				n.sendHeartbeats(ctx, ha.NodeID(transport.WitnessID(token.Fingerprint)), guests, delay)
			}
			n.links.WaitClosed()
		})
	}
	return nil
}

// heartbeatStats counts heartbeats and collects the witness's response times.
type heartbeatStats struct {
	mu        sync.Mutex
	sent      int
	latencies []time.Duration
}

func (t *heartbeatStats) countSent() {
	t.mu.Lock()
	t.sent++
	t.mu.Unlock()
}

func (t *heartbeatStats) addLatency(d time.Duration) {
	t.mu.Lock()
	t.latencies = append(t.latencies, d)
	t.mu.Unlock()
}

// take returns the number of heartbeats and the sorted response times, and resets both.
func (t *heartbeatStats) take() (sent int, took []time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	sent, took = t.sent, t.latencies
	t.sent, t.latencies = 0, nil
	slices.Sort(took)
	return sent, took
}
