package replica

import (
	"bytes"
	"errors"
	"os"
	"slices"
	"testing"

	"vmctl/ha/wire"
)

// sendWith sends a checkpoint of a guest with output buffering.
func (s *source) sendWith(connections, output []byte) error {
	out := s.pause()
	out.Connections, out.Output, out.OutputBuffered, out.OutputAwaitsCommit = connections, output, true, true
	_, err := s.sender.SendCheckpoint(s.t.Context(), out)
	return err
}

// TestConnections checks that Promote returns both the guest's TCP connections that the checkpoint
// lists and those that the owner has reported since.
func TestConnections(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 6, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	send := func(text string) {
		if err := src.sender.SendGuestNetworkConnections(t.Context(), []byte(text)); err != nil {
			t.Fatal(err)
		}
	}
	if err := src.sendWith([]byte("then "), nil); err != nil {
		t.Fatal(err)
	}
	send("then since")
	send("then since") // the replica reads this only after it has handled the first
	if c, err := r.Promote(t.Context(), 4); err != nil || string(c.Connections) != "then then since" || !c.OutputBuffered {
		t.Errorf("got connections %q, output buffered: %t, %v", c.Connections, c.OutputBuffered, err)
	}
}

// TestConnectionsTravelAsTheyChange checks the bytes of each checkpoint's list, also on a new stream.
func TestConnectionsTravelAsTheyChange(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 6, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	var sent beginMessage
	attach := func() {
		l, _ := src.attach(r)
		l.alter = func(_ wire.FrameKind, body any) {
			if b, ok := body.(beginMessage); ok {
				sent = b
			}
		}
	}
	expect := func(what string, list []byte, size int) {
		t.Helper()
		if err := src.sendWith(list, []byte("reply")); err != nil || len(sent.Connections) != size {
			t.Fatalf("%s: %d bytes were sent, want %d: %v", what, len(sent.Connections), size, err)
		}
	}
	list := bytes.Repeat([]byte("connection"), 1024)
	longer := slices.Concat(list, []byte("more"))
	attach()
	expect("the first list", list, len(list))
	expect("the same list", list, 0)
	expect("a longer list", longer, len("more"))
	expect("no list", nil, 0)
	expect("another list", list[1:], len(list)-1)
	attach()
	expect("a new stream", list, len(list))
	expect("a longer list again", longer, len("more"))
	if c, err := r.Promote(t.Context(), 4); err != nil || !bytes.Equal(c.Connections, longer) {
		t.Errorf("the replica has %d bytes of connections, want %d: %v", len(c.Connections), len(longer), err)
	}
	for _, path := range []string{r.volatilePath(), cfg.Dir + "/" + recordName} {
		if data, _ := os.ReadFile(path); bytes.Contains(data, []byte("connectionconnection")) || bytes.Contains(data, []byte("reply")) {
			t.Errorf("%s holds connections or output", path)
		}
	}
}

// TestOutputBelongsToTheResumedCheckpoint checks that neither an earlier checkpoint nor one that was
// not committed leaves its output behind.
func TestOutputBelongsToTheResumedCheckpoint(t *testing.T) {
	for _, last := range []string{"committed", ""} {
		cfg := configIn(t, t.TempDir())
		src := newSource(t, 6, 3, cfg.Disks.(testDisks))
		r := mustOpen(t, cfg)
		src.attach(r)
		if err := errors.Join(src.sendWith(nil, []byte("earlier")), src.sendWith(nil, []byte(last))); err != nil {
			t.Fatal(err)
		}
		out := src.pause()
		out.Output, out.BeforeCommit = []byte("incomplete"), func() error { return errCut }
		if _, err := src.sender.SendCheckpoint(t.Context(), out); !errors.Is(err, errCut) {
			t.Fatal(err)
		}
		if c, err := r.Promote(t.Context(), 4); err != nil || string(c.Output) != last {
			t.Errorf("the output is %q, want %q: %v", c.Output, last, err)
		}
	}
}
