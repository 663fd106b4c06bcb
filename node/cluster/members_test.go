package cluster

import (
	"log/slog"
	"net"
	"path/filepath"
	"testing"

	"vmctl/node/records"
	"vmctl/snapshot/wire"
	"vmctl/store"
)

// TestWildcardPeerChangesAddress checks that a peer that listens on a wildcard address is followed
// to its new IP address, but only after it has stopped answering at the old one.
func TestWildcardPeerChangesAddress(t *testing.T) {
	db, err := store.Open(filepath.Join(t.TempDir(), "db"), store.Options{Schema: records.Schema, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	m := NewMembers(db, "a", "127.0.0.1:7440")
	if err := m.CreateCluster("shop"); err != nil {
		t.Fatal(err)
	}
	closed, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	old := closed.Addr().String()
	closed.Close()
	record, _ := m.Current()
	record.Members = append(record.Members, Member{Name: "b", Addr: old, Told: ":7440"})
	if err := m.save(record); err != nil {
		t.Fatal(err)
	}
	from := &net.TCPAddr{IP: net.IPv4(192, 168, 1, 22), Port: 40000}
	at := func(when, advertised, want string) {
		t.Helper()
		if err := m.UpdateAddr("b", advertised, from); err != nil {
			t.Fatal(err)
		}
		if b, _ := m.Peer(); b.Addr != want {
			t.Errorf("%s: b is looked for at %s, not at %s", when, b.Addr, want)
		}
	}
	at("nobody has missed it", ":7440", old)
	if _, err := m.Dial(t.Context(), PurposeRecords, "", wire.Options{}); err == nil {
		t.Fatal("somebody answers")
	}
	at("it does not answer there", ":7440", "192.168.1.22:7440")
	at("it says where it is", "192.168.1.30:7440", "192.168.1.30:7440")
	at("it says so again", "192.168.1.30:7440", "192.168.1.30:7440")
}
