package membership_test

import (
	"context"
	"crypto/x509"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/lease"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/membership"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm"
	"vmctl/vm/boottime"
	"vmctl/vm/specs"
)

func TestClusterCommandsNeedCluster(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		m, tb, ctx := n.Membership, n.Tiebreaker, t.Context()
		for _, err := range []error{
			errorOf(n.Reporter.Cluster(ctx)), errorOf(m.NewToken(ctx)), m.Leave(ctx), errorOf(tb.AddWitness(ctx, "", "")), tb.RemoveWitness(ctx),
			errorOf(tb.SetMode(ctx, api.ModeChange{Mode: "none"})), errorOf(tb.SetLease(ctx, api.LeaseChange{Seconds: 5})),
		} {
			n.WantRefusal(err, api.Conflict, "not in a cluster")
		}
	})
}

// TestInitOnce checks that a repeated init does not replace the cluster, which would lock the peer
// out.
func TestInitOnce(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.WantRefusal(errorOf(n.Membership.Init(t.Context(), "Not Valid")), api.Usage, "Not Valid")
		created, err := n.Membership.Init(t.Context(), "shop")
		n.Must(err)
		n.WantRefusal(errorOf(n.Membership.Init(t.Context(), "other")), api.Conflict, "shop")
		now, err := n.Reporter.Cluster(t.Context())
		if err != nil || now.ID != created.ID || now.Mode != "none" || len(now.Members) != 1 {
			t.Errorf("the cluster is %+v (%v), want the first one, with one member and no tiebreaker", now, err)
		}
	})
}

// TestJoin checks what a join changes on both nodes, and that a refused join changes nothing.
func TestJoin(t *testing.T) { agenttest.WithNode(t, testJoin) }

func testJoin(t *testing.T, a *agenttest.Agent) {
	addr := a.Addr()
	created, err := a.Membership.Init(t.Context(), "shop")
	a.Must(err)
	newToken := func() string {
		token, err := a.Membership.NewToken(t.Context())
		a.Must(err)
		return token.Token
	}
	first, second := newToken(), newToken()

	b := a.Site.AddHost("b")
	b.Must(b.DB.Update(func(tx *store.Tx) error {
		return errorOf(records.SharedSettings.Put(tx, "user/eve", records.Setting{Value: []byte{1}}))
	}))
	joined, err := b.Membership.Join(t.Context(), addr, first, false)
	b.Must(err)
	if joined.ID != created.ID || len(joined.Members) != 2 {
		t.Errorf("b joined %+v, want cluster %s with two members", joined, created.ID)
	}
	status := b.LeaseStatus()
	firstBoot := status.AgentStartCount
	if status.Cluster.Nodes != [2]ha.NodeID{"a", "b"} {
		t.Errorf("the lease core of b has the nodes %v", status.Cluster.Nodes)
	}
	if b.DB.View(func(tx *store.Tx) error { return errorOf(records.SharedSettings.Get(tx, "user/eve")) }) == nil {
		t.Error("an account of the joining node was added to the cluster")
	}
	if !strings.Contains(strings.Join(b.Logged("cluster-joined"), " "), "user/eve") {
		t.Error("the discarded user is not reported")
	}
	if nodes := a.LeaseStatus().Cluster.Nodes; nodes != [2]ha.NodeID{"a", "b"} {
		t.Errorf("the lease core of a has the nodes %v", nodes)
	}

	c := a.Site.AddHost("c")
	c.WantRefusal(errorOf(c.Membership.Join(t.Context(), addr, second, false)), api.Conflict, "two nodes")
	c.WantRefusal(errorOf(c.Membership.Join(t.Context(), addr, second, false)), api.Conflict, "If c replaces b")

	replacement := a.Site.ReplaceHost("b")
	c.WantRefusal(errorOf(replacement.Membership.Join(t.Context(), addr, first, false)), api.Unsafe, "used already")
	if c.Peers.Members.Identity() != nil || replacement.Peers.Members.Identity() != nil {
		t.Fatal("a refused node is a member")
	}
	c.Must(errorOf(replacement.Membership.Join(t.Context(), addr, second, false)))
	// The first host may have restarted its agent many times, and the peer and the witness
	// ignore a node whose boot count has gone down.
	if boot := replacement.LeaseStatus().AgentStartCount; boot < firstBoot+1e9 {
		t.Errorf("the replacement has incarnation %d, and the first host began with %d", boot, firstBoot)
	}
}

// TestJoinWaitsForTheLeaseCore covers a heartbeat that arrives before the lease core knows the peer's name. The failure
// detector counts it, but the core drops it, and the reply to the join shows what the core has heard.
func TestJoinWaitsForTheLeaseCore(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		hearsEverybody := lease.NewDriver(n.DB, boottime.Boot{}, n.Log, func(string) time.Time { return time.Now() })
		base := n.Base
		base.Peers = cluster.NewPeers(n.Peers.Syncer, hearsEverybody, nil)
		waits := func() bool {
			began := time.Now()
			membership.AwaitPeer(membership.New(base, n.Core, nil, nil, nil, nil, nil, nil), t.Context(), ha.ModeNone)
			return time.Since(began) > 0
		}
		if waits() {
			t.Error("the join waits for a peer that the lease core has heard")
		}
		if n.LosePeer(); !waits() {
			t.Error("the join ends before the lease core has heard the peer")
		}
	})
}

// TestReplacedPeerStartsAfresh checks that a new host with the peer's name inherits neither the old
// host's replicas nor its maintenance.
func TestReplacedPeerStartsAfresh(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		id := n.MustCreate(agenttest.Spec("web", specs.ProtectRestart))
		n.Must(n.Guests.Get(id).EnableFailoverToReplica(t.Context(), n.Core))
		n.LosePeer()
		n.MergeFromPeer(cluster.SyncMessage{State: cluster.NodeAdminState{Version: 7, Maintenance: true}})
		if n.LeaseStatus().Guests[0].Outdated || n.Peers.CheckAcceptsGuests("b") == nil {
			t.Fatal("the old host must have a replica and be in maintenance")
		}

		issued, err := n.Membership.NewToken(t.Context())
		n.Must(err)
		token, err := transport.ParseOneTimeToken(issued.Token, transport.JoinToken)
		n.Must(err)
		anyCert, err := x509.ParseCertificate(n.Peers.Members.Identity().CACert)
		n.Must(err)
		client, server := net.Pipe()
		defer task.Start(t.Context(), func(ctx context.Context) {
			n.Membership.ServeJoin(ctx, wire.NewConn(server, wire.Options{}), wire.Hello{})
		})()
		defer client.Close()
		request := transport.JoinRequest{Secret: token.Secret, Node: "b", PublicKey: anyCert.RawSubjectPublicKeyInfo, Protocol: protocol.Current}
		n.Must(transport.Call(wire.NewConn(client, wire.Options{}), request, &transport.JoinReply{}))
		synctest.Wait()

		if !n.LeaseStatus().Guests[0].Outdated {
			t.Error("the empty replacement host is eligible for failover")
		}
		n.Must(n.Peers.CheckAcceptsGuests("b"))
	})
}

func TestLeaveRefusedWithProtectedGuests(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("web", specs.ProtectRestart))
		n.WantRefusal(n.Membership.Leave(t.Context()), api.Conflict, "vm set web --protection none")
		n.Must(n.Remover.Remove(t.Context(), "web", false))
		n.AddPeerGuest(agenttest.Spec("db", specs.ProtectRestart))
		n.WantRefusal(n.Membership.Leave(t.Context()), api.Conflict, "ha promote db")
		if _, paired := n.Peers.Members.Peer(); !paired || n.Show("db").Owner != "b" {
			t.Error("a refused leave has changed the cluster")
		}
	})
}

// TestLeaveWithoutPeer checks that a node can leave a peer that is gone for good. Its own guests
// keep running, and nothing of the old cluster follows it into the next one.
func TestLeaveWithoutPeer(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		own := n.MustRun(agenttest.Spec("web", specs.ProtectNone))
		n.AddPeerGuest(agenttest.Spec("db", specs.ProtectNone))
		n.Must(errorOf(n.Tiebreaker.SetMode(t.Context(), api.ModeChange{Mode: "bias", Bias: "b"})))
		n.MergeFromPeer(cluster.SyncMessage{State: cluster.NodeAdminState{Version: 1, Down: true}})
		n.LosePeer()
		before := n.LeaseStatus()

		n.Must(n.Membership.Leave(t.Context()))

		if v := n.Show("web"); v.State != string(vm.StateRunning) {
			t.Errorf("the node's own guest is %s", v.State)
		}
		n.WantRefusal(errorOf(n.Guests.Lookup("db")), api.NotFound, "db")
		after := n.LeaseStatus()
		if after.Cluster.Nodes != [2]ha.NodeID{"a"} || after.Cluster.Mode != ha.ModeNone || after.AgentStartCount <= before.AgentStartCount {
			t.Errorf("the lease core has %+v and incarnation %d, want one node, no tiebreaker and more than %d",
				after.Cluster, after.AgentStartCount, before.AgentStartCount)
		}
		if len(after.Guests) != 1 || after.Guests[0].Guest != ha.GuestID(own) {
			t.Errorf("the lease core has the guests %+v, want only the node's own", after.Guests)
		}
		if alarms := n.ActiveAlarmKinds(); len(alarms) != 0 {
			t.Errorf("the alarms %q remain", alarms)
		}
		n.Must(errorOf(n.Membership.Init(t.Context(), "next")))
	})
}

// TestLeaveLabelsOtherGuestsFirst checks that a node forgets no guest whose directory could pass for its own afterwards.
func TestLeaveLabelsOtherGuestsFirst(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		dir := n.Layout(n.AddPeerGuest(agenttest.Spec("db", specs.ProtectNone))).State
		n.Must(os.MkdirAll(filepath.Join(dir, "guest.json.tmp", "in the way"), 0o700))
		err := n.Membership.Leave(t.Context())
		if _, paired := n.Peers.Members.Peer(); err == nil || !paired {
			t.Errorf("the node has left without the label (error: %v)", err)
		}
	})
}

// errorOf discards the result of a command.
func errorOf[T any](_ T, err error) error { return err }
