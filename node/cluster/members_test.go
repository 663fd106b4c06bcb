package cluster

import (
	"errors"
	"net"
	"testing"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/model"
	"vmctl/node/transport"
)

// TestWildcardPeerChangesAddress checks that a peer that listens on a wildcard address is followed
// to its new IP address, but only after it has stopped answering at the old one.
func TestWildcardPeerChangesAddress(t *testing.T) {
	m := NewMembers(openDB(t), transport.TCP{}, NewPresence("a"), transport.Path{Addr: "127.0.0.1:7440"})
	if err := m.CreateCluster("shop"); err != nil {
		t.Fatal(err)
	}
	closed, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	old := closed.Addr().String()
	closed.Close()
	record, _ := m.MembershipAndTLSIdentity()
	record.Members = append(record.Members, Member{Name: "b", Addr: old, Advertised: ":7440"})
	if err := m.save(record); err != nil {
		t.Fatal(err)
	}
	from := &net.TCPAddr{IP: net.IPv4(192, 168, 1, 22), Port: 40000}
	at := func(when, advertised, want string) {
		t.Helper()
		if err := m.updateMemberAddr("b", advertised, from); err != nil {
			t.Fatal(err)
		}
		if b, _ := m.Peer(); b.Addr != want {
			t.Errorf("%s: the address of b is %s, want %s", when, b.Addr, want)
		}
	}
	at("nobody has missed it", ":7440", old)
	if _, err := m.Dial(t.Context(), "b", ConnPurposeRecordSync, "", wire.Options{}); err == nil {
		t.Fatal("the dial succeeded, want an error")
	}
	at("it does not answer there", ":7440", "192.168.1.22:7440")
	at("it says where it is", "192.168.1.30:7440", "192.168.1.30:7440")
	at("it says so again", "192.168.1.30:7440", "192.168.1.30:7440")
}

// TestDialRefusesUnknownNode checks that only the current peer's name is dialed, from before a peer
// has joined until after it has been replaced.
func TestDialRefusesUnknownNode(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close() // the listener never answers, so a dial that is wrongly attempted fails as unreachable
	m := NewMembers(openDB(t), transport.TCP{}, NewPresence("a"), transport.Path{Addr: "127.0.0.1:7440"})
	peers := newPeers(t, m, nil)
	check := func(when, peer string) {
		t.Helper()
		if got := peers.PartnerOf("guest"); got != peer {
			t.Errorf("%s: the guest's partner is %q, want %q", when, got, peer)
		}
		for _, node := range []string{"", "a", "b", "c"} {
			_, err := m.Dial(t.Context(), node, ConnPurposeRecordSync, "", wire.Options{})
			var refusal *model.Error
			if node != "" && node == peer {
				if !errors.Is(err, transport.ErrUnreachable) {
					t.Errorf("%s: the peer %q was not dialed: %v", when, node, err)
				}
			} else if !errors.As(err, &refusal) || refusal.Code != model.Unreachable || refusal.Message != "this node has no partner" {
				t.Errorf("%s: the call to %q was not refused: %v", when, node, err)
			}
		}
	}
	check("outside a cluster", "")
	for _, peer := range []string{"b", "c"} {
		if err := m.CreateCluster("shop"); err != nil {
			t.Fatal(err)
		}
		check("before "+peer+" has joined", "")
		record, _ := m.MembershipAndTLSIdentity()
		record.Members = append(record.Members, Member{Name: peer, Addr: listener.Addr().String()})
		if err := m.save(record); err != nil {
			t.Fatal(err)
		}
		check("paired with "+peer, peer)
		if err := m.Leave(ha.ClusterConfig{}, nil); err != nil {
			t.Fatal(err)
		}
		check("after leaving "+peer, "")
	}
}
