package agenttest

import (
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/cluster"
	"vmctl/node/records"
	"vmctl/vm/specs"
)

// WithPair runs test in a synctest bubble with node a, whose Peer b is reachable. The pair has no tiebreaker, and its
// site is driven.
func WithPair(t *testing.T, test func(*testing.T, *Agent)) {
	t.Helper()
	inBubble(t, NewDrivenSite, func(t *testing.T, s *Site) {
		s.formCluster(2)
		s.A.Peer = s.B
		s.A.SyncFromPeer()
		test(t, s.A)
	})
}

// SyncFromPeer exchanges records with the peer, and waits until the node has acted on them.
func (n *Agent) SyncFromPeer() {
	n.T.Helper()
	n.Must(n.Peers.SyncWith(n.T.Context(), n.Peer.Node))
	synctest.Wait()
}

// PeerInfo returns what the peer has last advertised.
func (n *Agent) PeerInfo() cluster.NodeInfo { return n.Peers.Info(n.Peer.Node) }

// SetPeerInfo makes the peer advertise info from now on, as a smaller host or an older release would.
func (n *Agent) SetPeerInfo(info cluster.NodeInfo) {
	n.T.Helper()
	n.Peer.PretendInfo(info)
	n.SyncFromPeer()
}

// PretendInfo makes this node advertise info from now on.
func (n *Agent) PretendInfo(info cluster.NodeInfo) {
	n.Site.mu.Lock()
	defer n.Site.mu.Unlock()
	n.pretendedInfo = &info
}

// LosePeer cuts the peer's power, and lets a minute pass.
func (n *Agent) LosePeer() {
	n.T.Helper()
	synctest.Wait()
	n.Site.Inject(PowerCut, n.Peer.Node)
	time.Sleep(time.Minute)
	synctest.Wait()
}

// AddPeerGuest adds a guest that runs on the peer, and returns its UUID.
func (n *Agent) AddPeerGuest(spec specs.Spec) string {
	n.T.Helper()
	id := n.Peer.MustRun(spec)
	n.SyncFromPeer()
	return id
}

// MergeFromPeer makes the node believe that the peer has sent a message, until the next real one.
func (n *Agent) MergeFromPeer(message cluster.SyncMessage) {
	n.T.Helper()
	synctest.Wait()
	message.Node = n.PeerInfo()
	message.State.Node = n.Peer.Node
	n.Must(n.Peers.Syncer.MergeFromPeer(n.Peer.Node, message))
	synctest.Wait()
}

// WhileApart calls change while the pair is partitioned, and lets the nodes meet again.
func (n *Agent) WhileApart(change func()) {
	n.T.Helper()
	n.SyncFromPeer()
	n.Site.CutLink(n.Node, n.Peer.Node)
	time.Sleep(5 * time.Second)
	change()

	n.Site.Heal()
	time.Sleep(5 * time.Second)
	n.SyncFromPeer()
}

// ForgetReplica makes the node lack the replica of a lost peer's guest, as if the first copy had not begun.
func (n *Agent) ForgetReplica(id string) {
	n.T.Helper()
	g := n.Guests.Get(id)
	g.Secondary.Close()
	n.Must(g.Secondary.RemoveReplica())
	n.Must(g.UpdateLocalState(func(local *records.LocalState) { *local = records.LocalState{} }))
	synctest.Wait()
}
