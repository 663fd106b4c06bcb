package witness

import (
	"errors"
	"fmt"
	"net"
	"testing"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/lease"
	"vmctl/node/transport"
)

func listen(t *testing.T) net.Listener {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return listener
}

// voter is a test client that sends lease protocol messages directly.
type voter struct {
	id   *transport.TLSIdentity
	conn *wire.Conn
	in   lease.Decoder
	seq  uint64
}

// dial returns before the witness has registered the connection. Of two connections on which it has not yet
// replied, it may take either for the later one.
func dial(t *testing.T, id *transport.TLSIdentity, addr, dir string) *voter {
	t.Helper()
	conn, err := id.Dial(t.Context(), remote(t, addr, dir), lease.ConnectionPurpose, "", lease.ConnOptions())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return &voter{id: id, conn: conn, in: lease.NewDecoder(witnessID(t, dir))}
}

func witnessID(t *testing.T, dir string) ha.NodeID {
	return ha.NodeID(transport.WitnessID(readToken(t, dir).Fingerprint))
}

func remote(t *testing.T, addr, dir string) transport.DialTarget {
	return transport.DialTarget{Addr: addr, Fingerprint: readToken(t, dir).Fingerprint}
}

// Frame kinds of the lease protocol.
const (
	kindHeartbeat wire.FrameKind = 16
	kindPreVote   wire.FrameKind = 18
	kindClaim     wire.FrameKind = 20
)

// call sends one message and returns the reply.
func call[T ha.Message](t *testing.T, v *voter, kind wire.FrameKind, message any) (reply T) {
	t.Helper()
	if err := v.conn.Send(kind, message); err != nil {
		t.Fatal(err)
	}
	reply, err := receiveReply[T](v)
	if err != nil {
		t.Fatal(err)
	}
	return reply
}

// receiveReply waits for a message from the witness.
func receiveReply[T ha.Message](v *voter) (reply T, err error) {
	kind, body, err := v.conn.Receive()
	if err != nil {
		return reply, err
	}
	message, err := v.in.DecodeFrame(kind, body)
	if err != nil {
		return reply, err
	}
	if kind == lease.KindPulse {
		return receiveReply[T](v)
	}
	reply, ok := message.(T)
	if !ok {
		return reply, fmt.Errorf("a reply of another kind: %+v", message)
	}
	return reply, nil
}

// heartbeat renews the leases and fails the test unless all are granted.
func (v *voter) heartbeat(t *testing.T, renewals ...ha.GuestRecord) ha.Ack {
	t.Helper()
	v.seq++
	ack := call[ha.Ack](t, v, kindHeartbeat, ha.Heartbeat{From: ha.NodeID(v.id.Node), Boot: 1, Seq: v.seq, Renewals: renewals})
	for _, grant := range ack.Grants {
		if !grant.OK {
			t.Fatalf("not granted: %+v", grant)
		}
	}
	return ack
}

func (v *voter) ask(t *testing.T, ask ha.FailoverPreVote) ha.FailoverPreVoteReply {
	t.Helper()
	v.seq++
	ask.From, ask.Boot, ask.Seq = ha.NodeID(v.id.Node), 1, v.seq
	return call[ha.FailoverPreVoteReply](t, v, kindPreVote, ask)
}

func (v *voter) claim(t *testing.T, claim ha.OwnershipClaim) ha.OwnershipClaimReply {
	t.Helper()
	v.seq++
	claim.From, claim.Boot, claim.Seq = ha.NodeID(v.id.Node), 1, v.seq
	return call[ha.OwnershipClaimReply](t, v, kindClaim, claim)
}

func TestClustersAreIsolated(t *testing.T) {
	dir := t.TempDir()
	addr, stop := start(t, dir)
	shop, bank := newCluster(t, "shop", "a"), newCluster(t, "bank", "a") // both have a node a and a guest g
	for _, id := range []*transport.TLSIdentity{shop, bank} {
		if err := enrol(id, addr, readToken(t, dir)); err != nil {
			t.Fatal(err)
		}
	}
	dial(t, shop, addr, dir).heartbeat(t, ha.GuestRecord{Guest: "g", Epoch: 5, Owner: "a", Standby: "b"})
	dial(t, bank, addr, dir).heartbeat(t, ha.GuestRecord{Guest: "g", Epoch: 2, Owner: "a", Standby: "b"}, ha.GuestRecord{Guest: "h", Epoch: 1, Owner: "a"})
	check := func(when string) {
		t.Helper()
		shopB, bankB := dial(t, joinNode(t, shop, "b"), addr, dir), dial(t, joinNode(t, bank, "b"), addr, dir)
		if got := shopB.ask(t, ha.FailoverPreVote{Guest: "g", Epoch: 6}).Record.Epoch; got != 5 {
			t.Errorf("%s: shop's g is at epoch %d", when, got)
		}
		if got := bankB.ask(t, ha.FailoverPreVote{Guest: "g", Epoch: 3}).Record.Epoch; got != 2 {
			t.Errorf("%s: bank's g is at epoch %d", when, got)
		}
		if reply := shopB.ask(t, ha.FailoverPreVote{Guest: "h", Epoch: 2}); reply.Verdict != ha.UnknownGuest {
			t.Errorf("%s: cluster shop can see cluster bank's guest: %+v", when, reply)
		}
	}
	check("at first")
	stop()
	addr, _ = start(t, dir)
	check("after a restart")
}

func TestImpostorsAreRefused(t *testing.T) {
	dir := t.TempDir()
	addr, _ := start(t, dir)
	shop, evil := newCluster(t, "shop", "a"), newCluster(t, "shop", "b")
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Fatal(err)
	}
	owner := dial(t, shop, addr, dir)
	owner.heartbeat(t, ha.GuestRecord{Guest: "g", Epoch: 1, Owner: "a", Standby: "b"})

	posing := *evil
	posing.Cluster = shop.Cluster // claims the other cluster's ID, but keeps its own certificate
	for name, id := range map[string]*transport.TLSIdentity{"another cluster": evil, "another authority": &posing} {
		conn, err := id.Dial(t.Context(), remote(t, addr, dir), lease.ConnectionPurpose, "", lease.ConnOptions())
		if err == nil {
			conn.Close()
		}
		if !errors.Is(err, wire.ErrRefused) {
			t.Errorf("%s: %v", name, err)
		}
	}
	renamed := *joinNode(t, shop, "c")
	renamed.Node = "b" // a member that uses another member's name
	if conn, err := renamed.Dial(t.Context(), remote(t, addr, dir), lease.ConnectionPurpose, "", lease.ConnOptions()); err == nil {
		conn.Close()
		t.Error("a node was accepted under another node's name")
	}

	// A member cannot send messages in another node's name on its own connection.
	liar := dial(t, joinNode(t, shop, "b"), addr, dir)
	if err := liar.conn.Send(kindHeartbeat, ha.Heartbeat{From: "a", Boot: 9, Seq: 9}); err != nil {
		t.Fatal(err)
	}
	if _, _, err := liar.conn.Receive(); err == nil {
		t.Error("the impostor's message was answered")
	}
	// A request to take over the guest is refused while the owner's lease is valid, and the owner
	// keeps renewing.
	standby := dial(t, joinNode(t, shop, "b"), addr, dir)
	if reply := standby.claim(t, ha.OwnershipClaim{ID: 1, To: 1, Guest: "g", Prior: 1, Epoch: 2}); reply.OK {
		t.Errorf("a claim was granted while the lease was held: %+v", reply)
	}
	owner.heartbeat(t, ha.GuestRecord{Guest: "g", Epoch: 1, Owner: "a", Standby: "b"})
}

// TestEnrollingAgainKeepsTheLeases checks that the state machine survives: a new one would report a restart.
func TestEnrollingAgainKeepsTheLeases(t *testing.T) {
	dir := t.TempDir()
	addr, _ := start(t, dir)
	shop, _ := enrolTwoClusters(t, dir, addr)
	record := ownedRecord(t, dir, "g", 1)
	record.Lease = 30 * time.Second
	dial(t, shop, addr, dir).heartbeat(t, record)
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Fatal(err)
	}
	if reply := dial(t, joinNode(t, shop, "b"), addr, dir).ask(t, ha.FailoverPreVote{Guest: "g", Epoch: 2}); reply.Verdict != ha.LeaseAlive {
		t.Errorf("the pre-vote got %+v", reply)
	}
}

func TestGatedLastsUntilARestart(t *testing.T) {
	dir := t.TempDir()
	addr, stop := start(t, dir)
	shop := newCluster(t, "shop", "a")
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Fatal(err)
	}
	record := ha.GuestRecord{Guest: "g", Epoch: 1, Rev: 1, Owner: "a", Standby: "b", Arbiter: witnessID(t, dir), Run: true, Level: ha.LevelFT, Gated: true}
	if ack := dial(t, shop, addr, dir).heartbeat(t, record); !ack.FastFailover || !ack.Grants[0].Gated {
		t.Errorf("the gated record got %+v", ack)
	}
	ask := ha.FailoverPreVote{Guest: "g", Epoch: 2, Fast: true}
	if reply := dial(t, joinNode(t, shop, "b"), addr, dir).ask(t, ask); !reply.Fast || !reply.Record.Gated {
		t.Errorf("the fast pre-vote got %+v", reply)
	}
	stop()
	addr, _ = start(t, dir)
	if reply := dial(t, joinNode(t, shop, "b"), addr, dir).ask(t, ask); reply.Would || reply.Verdict != ha.NoFastFailover {
		t.Errorf("after a restart, the fast pre-vote got %+v", reply)
	}
}
