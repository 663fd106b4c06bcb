package replica

import "testing"

// TestConnections checks that Promote returns both the guest's TCP connections that the checkpoint
// lists and those that the owner has reported between checkpoints. The owner sends no such report to
// a peer that does not support it.
func TestConnections(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 6, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	send := func(accepts bool, text string) {
		if !src.sender.peerAcceptsConnections {
			t.Fatal("the replica does not advertise support for connection lists")
		}
		src.sender.peerAcceptsConnections = accepts
		if err := src.sender.SendGuestNetworkConnections(t.Context(), []byte(text)); err != nil {
			t.Fatal(err)
		}
		src.sender.peerAcceptsConnections = true
	}
	send(true, "since")
	send(false, "nothing")
	out := src.pause() // the ackMessage proves that the earlier messages were read
	out.Connections, out.OutputBuffered = []byte("then "), true
	if _, err := src.sender.SendCheckpoint(t.Context(), out); err != nil {
		t.Fatal(err)
	}
	if c, err := r.Promote(t.Context(), 4); err != nil || string(c.Connections) != "then since" || !c.OutputBuffered {
		t.Errorf("got connections %q, output buffered: %t, %v", c.Connections, c.OutputBuffered, err)
	}
}
