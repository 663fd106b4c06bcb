package agenttest

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"sync"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/node/cluster"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/vm/specs"
)

// Peer is node b. Its lease core is real, but its clock never advances, so it only answers
// messages. Its API gives canned replies.
type Peer struct {
	deliver func(ha.Message)

	mu      sync.Mutex
	core    *ha.LeaseCore  // nil while the peer is unreachable
	replies map[string]any // by URL path; any other request fails
}

func (p *Peer) setCore(core *ha.LeaseCore) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.core = core
}

// FallSilent makes the lease core stop answering.
func (p *Peer) FallSilent() { p.setCore(nil) }

func (p *Peer) receive(_, to ha.NodeID, m ha.Message) {
	if to == "b" {
		p.Step(ha.Received{Message: m})
	}
}

// Step passes an event to the lease core.
func (p *Peer) Step(event ha.Event) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.core == nil {
		return
	}
	for _, action := range p.core.Step(1, event) {
		if send, ok := action.(ha.Send); ok && send.To == "a" {
			p.deliver(send.Message)
		}
	}
}

// Status returns what the peer knows about the cluster and about one guest.
func (p *Peer) Status(id string) (ha.ClusterConfig, ha.GuestRecord) {
	p.mu.Lock()
	defer p.mu.Unlock()
	status := p.core.StatusForGuest(ha.GuestID(id))
	if len(status.Guests) == 0 {
		return status.Cluster, ha.GuestRecord{}
	}
	return status.Cluster, status.Guests[0].GuestRecord
}

// SetReply makes the API answer requests for a path.
func (p *Peer) SetReply(path string, reply any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.replies[path] = reply
}

// RoundTrip serves the API.
func (p *Peer) RoundTrip(r *http.Request) (*http.Response, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	reply, ok := p.replies[r.URL.Path]
	if !ok {
		return nil, errors.New("no reply from b")
	}
	body, err := json.Marshal(reply)
	return &http.Response{StatusCode: http.StatusOK, Header: http.Header{}, Body: io.NopCloser(bytes.NewReader(body)), Request: r}, err
}

// pair creates a cluster with node b. Node b has no address, so every connection to it fails before
// it reaches the network.
func (n *Agent) pair() {
	n.T.Helper()
	n.Must(n.Peers.Members.CreateCluster("pair"))
	record, _ := n.Peers.Members.MembershipAndTLSIdentity()
	record.Members = []cluster.Member{{Name: "a"}, {Name: "b"}}
	n.Must(n.DB.Update(func(tx *store.Tx) error {
		_, err := cluster.MembershipTable.Put(tx, store.SingletonKey, record)
		return err
	}))
	n.Must(n.Peers.Members.Load())
	config := ha.ClusterConfig{Nodes: [2]ha.NodeID{"a", "b"}, Mode: ha.ModeNone}
	core, err := ha.NewLeaseCore(ha.LeaseCoreSetup{Self: "b", AgentStartCount: 1, Timing: ha.DefaultLeaseTiming(), Cluster: config})
	n.Must(err)
	n.Peer.setCore(core)
	n.ConfigureCluster(func(c *ha.ClusterConfig) { c.Nodes = config.Nodes })
	n.SyncFromPeer(cluster.SyncMessage{Node: CurrentPeerInfo()})
}

// CurrentPeerInfo is what a peer of this release advertises.
func CurrentPeerInfo() cluster.NodeInfo {
	return cluster.NodeInfo{
		CPUs: 4, Memory: int64(testHostMemory), FreeDiskBytes: 1 << 40, GrowsReplicas: true, BuffersOutput: true, SpecFields: specs.SpecFieldsSinceRelease,
		MergesSettings: true,
	}
}

// SyncFromPeer merges a message from the peer and waits until the node has acted on it.
func (n *Agent) SyncFromPeer(message cluster.SyncMessage) {
	n.T.Helper()
	message.State.Node = "b"
	n.Must(n.Peers.Syncer.MergeFromPeer("b", message))
	synctest.Wait()
}

// LosePeer makes the peer unreachable.
func (n *Agent) LosePeer() {
	n.T.Helper()
	synctest.Wait()
	n.Peer.FallSilent()
	synctest.Wait()
	n.advanceLeaseClock(time.Minute)
}

// AddPeerGuest adds a guest that runs on the peer, and returns its UUID.
func (n *Agent) AddPeerGuest(spec specs.Spec) string {
	n.T.Helper()
	spec = spec.WithDefaults(n.host)
	n.SyncFromPeer(cluster.SyncMessage{Node: CurrentPeerInfo(), Guests: map[string]records.Guest{spec.UUID: {Spec: spec, Epoch: 1, Version: 1, Run: true}}})
	n.Peer.Step(ha.AddGuest{Record: ha.GuestRecord{Guest: ha.GuestID(spec.UUID), Level: ha.ProtectionLevel(spec.Protection.Level), Run: true}})
	synctest.Wait()
	return spec.UUID
}
