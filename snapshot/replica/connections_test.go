package replica

import "testing"

// TestConnections checks that Promote returns the connections that were open at the checkpoint and
// those reported separately, and that nothing is sent to an older peer.
func TestConnections(t *testing.T) {
	cfg := peerIn(t, t.TempDir())
	src := newSource(t, 6, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	tell := func(listens bool, text string) {
		if !src.sender.listens {
			t.Fatal("the replica does not say that it listens")
		}
		src.sender.listens = listens
		if err := src.sender.Tell(t.Context(), []byte(text)); err != nil {
			t.Fatal(err)
		}
		src.sender.listens = true
	}
	tell(true, "since")
	tell(false, "nothing")
	out := src.pause() // the Ack proves that the earlier messages were read
	out.Connections, out.Held = []byte("then "), true
	if _, err := src.sender.Send(t.Context(), out); err != nil {
		t.Fatal(err)
	}
	if c, err := r.TakeOver(t.Context(), 4); err != nil || string(c.Connections) != "then since" || !c.Held {
		t.Errorf("got %q, held: %t, %v", c.Connections, c.Held, err)
	}
}
