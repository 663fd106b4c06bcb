package mirror

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha/wire"
	"vmctl/store/bubbletest"
)

// gatedStream is an owner's stream that blocks Write frames until gate is closed, and records the
// IDs that pass.
type gatedStream struct {
	Stream
	gate   chan struct{}
	closed chan struct{}
	once   sync.Once

	mu      sync.Mutex
	ids     []uint64
	sending int // Write frames inside Send
}

func (g *gatedStream) count(change int) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.sending += change
}

func newGatedStream(stream Stream) *gatedStream {
	return &gatedStream{Stream: stream, gate: make(chan struct{}), closed: make(chan struct{})}
}

func (g *gatedStream) Send(kind wire.FrameKind, body any) error {
	if w, ok := body.(*Write); ok {
		g.count(1)
		defer g.count(-1)
		select {
		case <-g.gate:
		case <-g.closed:
			time.Sleep(3 * time.Second) // fake time; Send still uses the buffer
			return errors.New("closed")
		}
		g.mu.Lock()
		g.ids = append(g.ids, w.ID)
		g.mu.Unlock()
	}
	return g.Stream.Send(kind, body)
}

func (g *gatedStream) Close() error {
	g.once.Do(func() { close(g.closed) })
	return g.Stream.Close()
}

// attachGated is attach with a gatedStream on the owner's side.
func (g *replicationFixture) attachGated() (*gatedStream, *connection) {
	c := &connection{attachErr: make(chan error, 1), serveErr: make(chan error, 1)}
	owner, peer := pipe()
	c.owner, c.peer = owner, &mutableStream{Conn: peer}
	stream, receiver := newGatedStream(owner), g.receiver
	g.peerCalls.Go(func() { c.serveErr <- receiver.Serve(context.Background(), c.peer) })
	go func() { c.attachErr <- g.owner.AttachStream(context.Background(), stream, ReplicaInfo{}) }()
	return stream, c
}

// start begins an asynchronous write as QEMU does, and returns a channel for its result.
func (g *replicationFixture) start(p []byte, off int64) chan error {
	g.live[0].set(p, off)
	done := make(chan error, 1)
	go (&device{r: g.owner, index: 0}).StartWrite(p, off, func(err error) { done <- err })
	synctest.Wait()
	return done
}

// newSyncedRig returns an owner and a peer whose replicas equal the disks, so a link sends only
// guest writes.
func newSyncedRig(t *testing.T) *replicationFixture {
	g := newRig(t, 1<<20, nil)
	g.attach()
	expectPhase(g, InSync)
	return g
}

// Frames that are queued while a writer sends its own frame are all sent afterwards, in order.
func TestInlineSendKeepsStreamOrder(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newSyncedRig(t)
		stream, _ := g.attachGated()
		expectPhase(g, InSync)
		var ends []chan error
		for i := range 5 {
			ends = append(ends, g.start([]byte{byte(i)}, 7)) // the same byte, so order matters
		}
		if s := g.owner.State(); s.UnacknowledgedWrites != 5 {
			t.Errorf("%d writes wait, want 5", s.UnacknowledgedWrites)
		}
		must(t, g.owner.QueueRollbackMarker(t.Context(), 9))
		close(stream.gate)
		for _, end := range ends {
			must(t, <-end)
		}
		must(t, g.receiver.WaitForMarker(t.Context(), 9))
		must(t, g.checkEqual())
		for i, id := range stream.ids {
			if id != stream.ids[0]+uint64(i) {
				t.Errorf("writes were sent in the order %v", stream.ids)
			}
		}
		if s := g.owner.State(); len(stream.ids) != 5 || s.UnacknowledgedWrites != 0 {
			t.Errorf("%d writes were sent, %d wait", len(stream.ids), s.UnacknowledgedWrites)
		}
		g.stop()
	})
}

// If the link is lost while a writer sends its own frame, that write and the queued ones wait like
// any other write. No buffer is used after its write has completed.
func TestLinkLostWhileAWriteIsBeingSent(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newSyncedRig(t)
		stream, c := g.attachGated()
		expectPhase(g, InSync)
		first, second := g.start([]byte("first"), 0), g.start([]byte("second"), 9000)
		must(t, <-first)
		must(t, <-second)
		if stream.sending != 0 {
			t.Error("a write completed while its data was being sent")
		}
		if err := <-c.attachErr; !errors.Is(err, ErrPeerTimeout) {
			t.Errorf("the link failed with %v, want ErrPeerTimeout", err)
		}
		if degraded, _ := g.counts(); degraded != 1 {
			t.Errorf("Degrade called %d times", degraded)
		}
		g.resyncAndStop(t)
	})
}

// The peer acknowledges each frame exactly once, without needing further input from the owner.
func TestEveryFrameIsAcknowledgedOnce(t *testing.T) {
	r, _ := newReceiver(t)
	owner, peer := pipe()
	owner.SetTimeouts(5*time.Second, 0)
	served := make(chan error, 1)
	go func() { served <- r.Serve(t.Context(), peer) }()
	must(t, owner.Send(KindHello, hello()))
	for id := uint64(1); id <= 200; id++ {
		must(t, owner.Send(KindWrite, &Write{ID: id, Offset: 4096 * int64(id%8), Data: []byte{byte(id)}}))
		kind, body, err := owner.Receive()
		must(t, err)
		var ack Ack
		if must(t, decode(body, &ack)); kind != KindAck || ack.ID != id {
			t.Fatalf("kind %d, id %d after frame %d", kind, ack.ID, id)
		}
	}
	owner.Close()
	<-served
}
