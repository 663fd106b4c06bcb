package service

import (
	"context"
	"crypto/x509"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store"
	"vmctl/vm"
)

func TestClusterCommandsNeedCluster(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		c, ctx := n.cluster, t.Context()
		for _, err := range []error{
			errorOf(c.Cluster(ctx)), errorOf(c.NewToken(ctx)), c.Leave(ctx), errorOf(c.AddWitness(ctx, "", "")), c.RemoveWitness(ctx),
			errorOf(c.SetMode(ctx, api.ModeChange{Mode: "none"})), errorOf(c.SetLease(ctx, api.LeaseChange{Seconds: 5})),
		} {
			wantRefusal(t, err, api.Conflict, "not in a cluster")
		}
	})
}

// TestInitOnce checks that a repeated init does not replace the cluster, which would lock the peer
// out.
func TestInitOnce(t *testing.T) {
	withNode(t, func(t *testing.T, n *testNode) {
		wantRefusal(t, errorOf(n.cluster.Init(t.Context(), "Not Valid")), api.Usage, "Not Valid")
		created, err := n.cluster.Init(t.Context(), "shop")
		mustSucceed(t, err)
		wantRefusal(t, errorOf(n.cluster.Init(t.Context(), "other")), api.Conflict, "shop")
		now, err := n.cluster.Cluster(t.Context())
		if err != nil || now.ID != created.ID || now.Mode != "none" || len(now.Members) != 1 {
			t.Errorf("the cluster is %+v (%v), want the first one, with one member and no tiebreaker", now, err)
		}
	})
}

// TestJoin checks what a join changes on both nodes, and that a refused join changes nothing.
func TestJoin(t *testing.T) {
	listener := listenLoopback(t)
	addr := listener.Addr().String()
	a := newTestNode(t, "a", addr)
	serveOn(t, listener, transport.NodeAuthorizer{Identity: a.Members.Identity, CheckMember: a.Members.CheckIsMember}, transport.PurposeJoin, a.cluster.ServeJoin)
	created, err := a.cluster.Init(t.Context(), "shop")
	mustSucceed(t, err)
	newToken := func() string {
		token, err := a.cluster.NewToken(t.Context())
		mustSucceed(t, err)
		return token.Token
	}
	first, second := newToken(), newToken()
	var firstBoot uint64

	synctest.Test(t, func(t *testing.T) {
		b := newTestNode(t, "b", "b:7440")
		mustSucceed(t, b.DB.Update(func(tx *store.Tx) error {
			return errorOf(records.SharedSettings.Put(tx, "user/eve", records.Setting{Value: []byte{1}}))
		}))
		joined, err := b.cluster.Join(t.Context(), addr, first)
		mustSucceed(t, err)
		if joined.ID != created.ID || len(joined.Members) != 2 {
			t.Errorf("b joined %+v, want cluster %s with two members", joined, created.ID)
		}
		status := b.leaseStatus()
		if firstBoot = status.AgentStartCount; status.Cluster.Nodes != [2]ha.NodeID{"a", "b"} {
			t.Errorf("the lease core of b has the nodes %v", status.Cluster.Nodes)
		}
		if b.DB.View(func(tx *store.Tx) error { return errorOf(records.SharedSettings.Get(tx, "user/eve")) }) == nil {
			t.Error("an account of the joining node was added to the cluster")
		}
		if !strings.Contains(strings.Join(b.logged("cluster-joined"), " "), "user/eve") {
			t.Error("the discarded user is not reported")
		}
	})
	if nodes := a.leaseStatus().Cluster.Nodes; nodes != [2]ha.NodeID{"a", "b"} {
		t.Errorf("the lease core of a has the nodes %v", nodes)
	}

	synctest.Test(t, func(t *testing.T) {
		c := newTestNode(t, "c", "c:7440")
		wantRefusal(t, errorOf(c.cluster.Join(t.Context(), addr, second)), api.Conflict, "two nodes")

		replacement := newTestNode(t, "b", "b:7440")
		wantRefusal(t, errorOf(replacement.cluster.Join(t.Context(), addr, first)), api.Unsafe, "used already")
		if c.Members.Identity() != nil || replacement.Members.Identity() != nil {
			t.Fatal("a refused node is a member")
		}
		mustSucceed(t, errorOf(replacement.cluster.Join(t.Context(), addr, second)))
		// The first host may have restarted its agent many times, and the peer and the witness
		// ignore a node whose boot count has gone down.
		if boot := replacement.leaseStatus().AgentStartCount; boot < firstBoot+1e9 {
			t.Errorf("the replacement has incarnation %d, and the first host began with %d", boot, firstBoot)
		}
	})
}

// TestReplacedPeerStartsAfresh checks that a new host with the peer's name inherits neither the old
// host's replicas nor its maintenance.
func TestReplacedPeerStartsAfresh(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		id := n.mustCreate(guestSpec("web", vm.ProtectRestart))
		mustSucceed(t, n.Guests.Get(id).EnableFailoverToReplica(t.Context(), n.Core))
		n.syncFromPeer(cluster.SyncMessage{Node: currentPeerInfo(), State: cluster.NodeAdminState{Version: 7, Maintenance: true}})
		if n.leaseStatus().Guests[0].Outdated || n.Peer.CheckAcceptsGuests("b") == nil {
			t.Fatal("the old host must have a replica and be in maintenance")
		}

		issued, err := n.cluster.NewToken(t.Context())
		mustSucceed(t, err)
		token, err := transport.ParseOneTimeToken(issued.Token, transport.JoinToken)
		mustSucceed(t, err)
		anyCert, err := x509.ParseCertificate(n.Members.Identity().CACert)
		mustSucceed(t, err)
		client, server := net.Pipe()
		defer task.Start(t.Context(), func(ctx context.Context) {
			n.cluster.ServeJoin(ctx, wire.NewConn(server, wire.Options{}), wire.Hello{})
		})()
		defer client.Close()
		request := transport.JoinRequest{Secret: token.Secret, Node: "b", PublicKey: anyCert.RawSubjectPublicKeyInfo}
		mustSucceed(t, transport.Call(wire.NewConn(client, wire.Options{}), request, &transport.JoinReply{}))
		synctest.Wait()

		if !n.leaseStatus().Guests[0].Outdated {
			t.Error("the empty replacement host is eligible for failover")
		}
		mustSucceed(t, n.Peer.CheckAcceptsGuests("b"))
	})
}

func TestLeaveRefusedWithProtectedGuests(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.mustCreate(guestSpec("web", vm.ProtectRestart))
		wantRefusal(t, n.cluster.Leave(t.Context()), api.Conflict, "vm set web --protection none")
		mustSucceed(t, n.Remove(t.Context(), "web", false))
		n.addPeerGuest(guestSpec("db", vm.ProtectRestart))
		wantRefusal(t, n.cluster.Leave(t.Context()), api.Conflict, "ha promote db")
		if _, paired := n.Members.Peer(); !paired || n.show("db").Owner != "b" {
			t.Error("a refused leave has changed the cluster")
		}
	})
}

// TestLeaveWithoutPeer checks that a node can leave a peer that is gone for good. Its own guests
// keep running, and nothing of the old cluster follows it into the next one.
func TestLeaveWithoutPeer(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		own := n.mustRun(guestSpec("web", vm.ProtectNone))
		n.addPeerGuest(guestSpec("db", vm.ProtectNone))
		mustSucceed(t, errorOf(n.cluster.SetMode(t.Context(), api.ModeChange{Mode: "bias", Bias: "b"})))
		n.syncFromPeer(cluster.SyncMessage{Node: currentPeerInfo(), State: cluster.NodeAdminState{Version: 1, Down: true}})
		n.losePeer()
		before := n.leaseStatus()

		mustSucceed(t, n.cluster.Leave(t.Context()))

		if v := n.show("web"); v.State != string(vm.StateRunning) {
			t.Errorf("the node's own guest is %s", v.State)
		}
		wantRefusal(t, errorOf(n.Guests.Lookup("db")), api.NotFound, "db")
		after := n.leaseStatus()
		if after.Cluster.Nodes != [2]ha.NodeID{"a"} || after.Cluster.Mode != ha.ModeNone || after.AgentStartCount <= before.AgentStartCount {
			t.Errorf("the lease core has %+v and incarnation %d, want one node, no tiebreaker and more than %d", after.Cluster, after.AgentStartCount, before.AgentStartCount)
		}
		if len(after.Guests) != 1 || after.Guests[0].Guest != ha.GuestID(own) {
			t.Errorf("the lease core has the guests %+v, want only the node's own", after.Guests)
		}
		if alarms := n.desk.ActiveAlarmKinds(); len(alarms) != 0 {
			t.Errorf("the alarms %q remain", alarms)
		}
		mustSucceed(t, errorOf(n.cluster.Init(t.Context(), "next")))
	})
}

// fakeWitness enrols clusters. It casts no votes.
type fakeWitness struct {
	addr, token string
	enrolled    atomic.Int32
}

// startFakeWitness starts a fakeWitness. It must be called outside a synctest bubble.
func startFakeWitness(t *testing.T) *fakeWitness {
	t.Helper()
	cert, key, err := transport.NewWitnessKeyPair("w")
	mustSucceed(t, err)
	keyPair, err := transport.ParseWitnessKeyPair(cert, key)
	mustSucceed(t, err)
	token, err := transport.NewOneTimeToken(transport.WitnessToken, cert)
	mustSucceed(t, err)
	listener := listenLoopback(t)
	w := &fakeWitness{addr: listener.Addr().String(), token: token.String()}
	serveOn(t, listener, transport.WitnessAuthorizer{KeyPair: keyPair}, transport.PurposeEnrol, func(_ context.Context, conn *wire.Conn, _ wire.Hello) {
		_ = transport.ServeCall(conn, &transport.WitnessEnrolRequest{}, func() (any, error) {
			w.enrolled.Add(1)
			return transport.WitnessEnrolReply{Witness: "w"}, nil
		})
	})
	return w
}

func TestAddAndRemoveWitness(t *testing.T) {
	w, other := startFakeWitness(t), startFakeWitness(t)
	withPair(t, func(t *testing.T, n *testNode) {
		c, ctx := n.cluster, t.Context()
		joinToken, err := c.NewToken(ctx)
		mustSucceed(t, err)
		wantRefusal(t, errorOf(c.AddWitness(ctx, w.addr, joinToken.Token)), api.Usage, "witness token")
		wantRefusal(t, errorOf(c.AddWitness(ctx, w.addr, other.token)), api.Unsafe, "witness token")
		wantRefusal(t, c.RemoveWitness(ctx), api.NotFound, "witness")

		mustSucceed(t, errorOf(c.AddWitness(ctx, w.addr, w.token)))
		shown, err := c.Cluster(ctx)
		if err != nil || shown.Mode != "witness" || shown.Witness == nil || shown.Witness.Addr != w.addr || shown.Witness.Name != "w" {
			t.Fatalf("the cluster is %+v with witness %+v (%v)", shown, shown.Witness, err)
		}
		if config, _ := n.peer.status(""); config.Mode != ha.ModeWitness {
			t.Errorf("the peer has mode %s", config.Mode)
		}

		mustSucceed(t, c.RemoveWitness(ctx))
		if config, _ := n.peer.status(""); config.Mode != ha.ModeNone || config.Witness != "" {
			t.Errorf("after the removal the peer has %+v", config)
		}
		if !slices.ContainsFunc(n.logged("witness-removed"), func(m string) bool { return strings.Contains(m, "failover") }) {
			t.Error("no event reports that automatic failover is disabled")
		}
	})
}
