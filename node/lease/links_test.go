package lease

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"reflect"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/transport"
	"vmctl/store/bubbletest"
)

// endpoint is one node's side of the lease connections. It records the messages and connection
// status changes that it receives.
type endpoint struct {
	*Links
	paths    int
	dial     func(context.Context, ha.NodeID) (*wire.Conn, error)
	dialPath func(context.Context, ha.NodeID, int) (*wire.Conn, error) // replaces dial if set

	mu       sync.Mutex
	got      []ha.Message
	partners []ha.NodeID // the pair of each message
	ups      []bool
}

func newEndpoint(ctx context.Context) *endpoint {
	e := &endpoint{paths: 1}
	e.Links = NewLinks(ctx, e, e, slog.New(slog.DiscardHandler))
	return e
}

// Send sends a message to a partner.
func (e *endpoint) Send(to ha.NodeID, m ha.Message) { e.Links.Send(to, to, m) }

func (e *endpoint) PathCount(ha.NodeID) int      { return e.paths }
func (e *endpoint) LeaseDuration() time.Duration { return ha.DefaultLeaseTiming().Lease }

func (e *endpoint) DialVoter(ctx context.Context, _, to ha.NodeID, path int) (*wire.Conn, error) {
	if e.dialPath != nil {
		return e.dialPath(ctx, to, path)
	}
	return e.dial(ctx, to)
}

func (e *endpoint) Deliver(partner ha.NodeID, m ha.Message) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.got, e.partners = append(e.got, m), append(e.partners, partner)
}

func (e *endpoint) LinkChanged(_, _ ha.NodeID, _ int, up bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.ups = append(e.ups, up)
}

func (e *endpoint) received() []ha.Message {
	e.mu.Lock()
	defer e.mu.Unlock()
	return append([]ha.Message(nil), e.got...)
}

func (e *endpoint) status() []bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return append([]bool(nil), e.ups...)
}

// inBubble runs test in a synctest bubble. All goroutines must exit once the context is canceled.
func inBubble(t *testing.T, test func(t *testing.T, ctx context.Context)) {
	bubbletest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		test(t, ctx)
	})
}

// connect routes a's dials to b and returns a counter of the dials.
func connect(a, b *endpoint, self ha.NodeID) (dials *int) {
	dials = new(int)
	a.dial = func(ctx context.Context, _ ha.NodeID) (*wire.Conn, error) {
		*dials++
		near, far := net.Pipe()
		go func() {
			defer far.Close()
			b.Serve(ctx, wire.NewConn(far, ConnOptions()), wire.Hello{Node: string(self)})
		}()
		return wire.NewConn(near, ConnOptions()), nil
	}
	return dials
}

var everyMessage = []ha.Message{
	ha.Heartbeat{From: "a", Boot: 1, Seq: 2, Cluster: ha.ClusterConfig{Gen: 3, By: "a", Nodes: [2]ha.NodeID{"a", "b"}, Mode: ha.ModeWitness, Witness: "w"},
		Renewals: []ha.GuestRecord{{Guest: "g", Epoch: 4, Rev: 5, Owner: "a", Standby: "b", Run: true, Level: ha.LevelResume}}},
	ha.FailoverPreVote{From: "a", Boot: 1, Seq: 3, Guest: "g", Epoch: 5, Force: true},
	ha.OwnershipClaim{From: "a", Boot: 1, Seq: 4, ID: 5, To: 6, Guest: "g", Prior: 4, Epoch: 5},
	ha.Ack{From: "a", FromBoot: 1, Boot: 2, Seq: 3, Grants: []ha.LeaseRenewalResult{{Guest: "g", Epoch: 4, OK: true}}},
	ha.FailoverPreVoteReply{From: "a", Guest: "g", Epoch: 5, Would: true, Verdict: ha.Granted, Reason: "r"},
	ha.OwnershipClaimReply{From: "a", Guest: "g", Epoch: 5, OK: true, Record: ha.GuestRecord{Guest: "g", Owner: "a"}},
}

func withSender(m ha.Message, node ha.NodeID) ha.Message {
	v := reflect.New(reflect.TypeOf(m)).Elem()
	v.Set(reflect.ValueOf(m))
	v.FieldByName("From").Set(reflect.ValueOf(node))
	return v.Interface().(ha.Message)
}

func TestBothWays(t *testing.T) {
	inBubble(t, func(t *testing.T, ctx context.Context) {
		a, b := newEndpoint(ctx), newEndpoint(ctx)
		connect(a, b, "a")
		connect(b, a, "b")
		var wantA, wantB []ha.Message
		for _, m := range everyMessage {
			if isReply(m) { // a reply uses the requester's connection
				b.Send("a", withSender(m, "b"))
				wantA = append(wantA, withSender(m, "b"))
			} else {
				a.Send("b", m)
				wantB = append(wantB, m)
			}
			synctest.Wait()
		}
		b.Send("a", withSender(everyMessage[0], "b"))
		synctest.Wait()
		if got := b.received(); !reflect.DeepEqual(got, wantB) {
			t.Errorf("b got %+v", got)
		}
		if got := a.received(); !reflect.DeepEqual(got, append(wantA, withSender(everyMessage[0], "b"))) {
			t.Errorf("a got %+v", got)
		}
		a.Send("c", withSender(everyMessage[3], "a"))
		synctest.Wait()
		if len(a.outgoing) != 1 {
			t.Error("a reply opened a link to a node that sent no request")
		}
	})
}

func TestEveryMessageHasAFrameKind(t *testing.T) {
	kinds := map[wire.FrameKind]bool{}
	for _, m := range everyMessage {
		kind, err := kindOf(m)
		if err != nil || kinds[kind] {
			t.Errorf("%T: kind %d, %v", m, kind, err)
		}
		kinds[kind] = true
	}
	if _, err := kindOf(nil); err == nil {
		t.Error("a nil message has a frame kind")
	}
}

func TestSpoofedSenderEndsTheConnection(t *testing.T) {
	inBubble(t, func(t *testing.T, ctx context.Context) {
		a, b := newEndpoint(ctx), newEndpoint(ctx)
		dials := connect(a, b, "a")
		a.Send("b", everyMessage[0])
		synctest.Wait()
		a.Send("b", withSender(everyMessage[0], "b")) // spoofs b as the sender
		a.Send("b", everyMessage[1])
		synctest.Wait()
		if got := b.received(); len(got) != 1 {
			t.Errorf("b took %+v", got)
		}
		if got := a.status(); !reflect.DeepEqual(got, []bool{true, false}) {
			t.Errorf("the connection states were %v, want up, then down", got)
		}
		time.Sleep(2 * minRedialDelay)
		synctest.Wait()
		if *dials != 2 {
			t.Errorf("%d connections", *dials)
		}
		b.Send("a", withSender(everyMessage[3], "c")) // a reply with a spoofed sender
		synctest.Wait()
		if got := a.received(); len(got) != 0 || a.status()[len(a.status())-1] {
			t.Errorf("a took %+v", got)
		}
	})
}

// blackHole returns a dialer for a peer that never answers. If reads is false, the peer does not
// read either.
func blackHole(ctx context.Context, reads bool) func(context.Context, ha.NodeID) (*wire.Conn, error) {
	return func(context.Context, ha.NodeID) (*wire.Conn, error) {
		near, far := net.Pipe()
		go func() {
			defer far.Close()
			buffer := make([]byte, 4096)
			for reads {
				if _, err := far.Read(buffer); err != nil {
					return
				}
			}
			<-ctx.Done()
		}()
		return wire.NewConn(near, ConnOptions()), nil
	}
}

func TestSilentPeerIsRedialled(t *testing.T) {
	for _, reads := range []bool{true, false} {
		inBubble(t, func(t *testing.T, ctx context.Context) {
			a := newEndpoint(ctx)
			dial, dials := blackHole(ctx, reads), 0
			a.dial = func(ctx context.Context, to ha.NodeID) (*wire.Conn, error) { dials++; return dial(ctx, to) }
			for range 50 {
				a.Send("b", everyMessage[0])
				time.Sleep(200 * time.Millisecond)
			}
			synctest.Wait()
			if dials < 8 || dials > 11 {
				t.Errorf("reads %t: %d connections in 10 s with a timeout of %s", reads, dials, peerTimeout)
			}
		})
	}
}

func TestSendNeverWaits(t *testing.T) {
	inBubble(t, func(t *testing.T, ctx context.Context) {
		a := newEndpoint(ctx)
		dead := map[ha.NodeID]func(context.Context, ha.NodeID) (*wire.Conn, error){
			"dials": func(ctx context.Context, _ ha.NodeID) (*wire.Conn, error) { <-ctx.Done(); return nil, ctx.Err() },
			"fails": func(context.Context, ha.NodeID) (*wire.Conn, error) { return nil, errors.New("no route") },
			"stuck": blackHole(ctx, false),
		}
		a.dial = func(ctx context.Context, to ha.NodeID) (*wire.Conn, error) { return dead[to](ctx, to) }
		began := time.Now()
		for range 10 * sendQueueSize {
			for to := range dead {
				a.Send(to, everyMessage[0])
			}
		}
		if time.Since(began) != 0 {
			t.Errorf("sending took %s", time.Since(began))
		}
		for to, out := range a.outgoing {
			if len(out.queue) > sendQueueSize {
				t.Errorf("%v has %d queued messages", to, len(out.queue))
			}
		}
	})
}

func TestLateMessagesAreDropped(t *testing.T) {
	inBubble(t, func(t *testing.T, ctx context.Context) {
		a, b := newEndpoint(ctx), newEndpoint(ctx)
		connect(a, b, "a")
		through, slow := a.dial, 1400*time.Millisecond
		var up atomic.Bool
		a.dial = func(ctx context.Context, to ha.NodeID) (*wire.Conn, error) {
			select {
			case <-time.After(slow):
			case <-ctx.Done():
			}
			if !up.Load() {
				return nil, errors.New("no route")
			}
			return through(ctx, to)
		}
		sent := map[uint64]time.Time{}
		for seq := uint64(1); seq <= 50; seq++ {
			sent[seq] = time.Now()
			a.Send("b", ha.Heartbeat{From: "a", Seq: seq})
			before := len(b.received())
			time.Sleep(200 * time.Millisecond)
			synctest.Wait()
			for _, m := range b.received()[before:] {
				if age := time.Since(sent[m.(ha.Heartbeat).Seq]); age > maxMessageAge+200*time.Millisecond {
					t.Errorf("heartbeat %d arrived %s late", m.(ha.Heartbeat).Seq, age)
				}
			}
			up.Store(seq > 15)
		}
		got := b.received()
		if len(got) < 15 || got[len(got)-1].(ha.Heartbeat).Seq != 50 {
			t.Errorf("%d heartbeats were delivered", len(got))
		}
	})
}

func TestIdleLinkIsClosed(t *testing.T) {
	inBubble(t, func(t *testing.T, ctx context.Context) {
		a, b := newEndpoint(ctx), newEndpoint(ctx)
		dials := connect(a, b, "a")
		a.Send("b", everyMessage[0])
		time.Sleep(2 * linkIdleTimeout)
		synctest.Wait()
		before := *dials
		time.Sleep(linkIdleTimeout)
		synctest.Wait()
		if *dials != before {
			t.Error("an idle link is still redialled")
		}
		a.Send("b", everyMessage[1])
		synctest.Wait()
		if got := b.received(); len(got) != 2 {
			t.Errorf("after the link was used again: %d messages", len(got))
		}
	})
}

func TestEverythingEndsWithItsContext(t *testing.T) {
	inBubble(t, func(t *testing.T, ctx context.Context) {
		ctx, cancel := context.WithCancel(ctx)
		a, b := newEndpoint(ctx), newEndpoint(ctx)
		connect(a, b, "a")
		waited := make(chan struct{})
		go func() { a.WaitClosed(); close(waited) }()
		a.Send("b", everyMessage[0])
		synctest.Wait()
		select {
		case <-waited:
			t.Fatal("Wait did not wait")
		default:
		}
		cancel()
		<-waited
		a.Send("c", everyMessage[0])
		synctest.Wait()
		if len(a.outgoing)+len(a.incoming)+len(b.outgoing)+len(b.incoming) != 0 {
			t.Error("links remain open")
		}
	})
}

// TestLinksThatOnlyAnswer checks that a reply never opens a connection, and does not wait for one.
func TestLinksThatOnlyAnswer(t *testing.T) {
	inBubble(t, func(t *testing.T, ctx context.Context) {
		a, b := newEndpoint(ctx), newEndpoint(ctx)
		connect(a, b, "a")
		dials := connect(b, a, "b")
		early, answer := ha.Ack{From: "b", Seq: 1}, ha.Ack{From: "b", Seq: 2}
		b.Send("a", early)
		a.Send("b", everyMessage[0])
		synctest.Wait()
		b.Send("a", answer)
		synctest.Wait()
		if got := a.received(); *dials != 0 || !reflect.DeepEqual(got, []ha.Message{answer}) {
			t.Errorf("b dialed %d times, and a got %+v", *dials, got)
		}
	})
}

// TestPairsHaveSeparateLinks checks that a third vote's reply reaches only the pair that has asked.
func TestPairsHaveSeparateLinks(t *testing.T) {
	inBubble(t, func(t *testing.T, ctx context.Context) {
		a, dials := newEndpoint(ctx), 0
		a.dial = func(context.Context, ha.NodeID) (*wire.Conn, error) {
			dials++
			near, far := net.Pipe()
			go func() {
				conn := wire.NewConn(far, ConnOptions())
				for _, _, err := conn.Receive(); err == nil; _, _, err = conn.Receive() {
					_ = conn.Send(kindAck, ha.Ack{From: "w"}) // the next Receive fails too
				}
			}()
			return wire.NewConn(near, ConnOptions()), nil
		}
		partners := []ha.NodeID{"b", "c", "b"}
		for _, partner := range partners {
			a.Links.Send(partner, "w", everyMessage[0])
			synctest.Wait()
		}
		if dials != 2 || !reflect.DeepEqual(a.partners, partners) {
			t.Errorf("%d connections, and the replies reached the pairs with %q", dials, a.partners)
		}
	})
}

func FuzzDecode(f *testing.F) {
	for _, m := range everyMessage {
		kind, _ := kindOf(m)
		f.Add(uint8(kind), encoded(f, m))
	}
	f.Add(uint8(15), []byte{0xc0})
	f.Add(uint8(kindHeartbeat), []byte{0xdf, 0xff, 0xff, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, kind uint8, body []byte) {
		in := NewDecoder("a")
		message, err := in.DecodeFrame(wire.FrameKind(kind), body)
		switch {
		case err == nil && message.Sender() != "a":
			t.Errorf("accepted a message from %q", message.Sender())
		case err != nil && !errors.Is(err, wire.ErrMalformed) && !errors.Is(err, transport.ErrUntrusted):
			t.Errorf("an unclassified error: %v", err)
		}
	})
}

// encoded returns the frame body of a message.
func encoded(f *testing.F, m ha.Message) []byte {
	near, far := net.Pipe()
	defer near.Close()
	defer far.Close()
	go func() { _ = wire.NewConn(near, ConnOptions()).Send(20, m) }()
	_, body, err := wire.NewConn(far, ConnOptions()).Receive()
	if err != nil {
		f.Fatal(err)
	}
	return append([]byte(nil), body...)
}

// TestWitnessTimeout checks that the witness link survives an idle node's heartbeat interval plus
// late ticks, and that a dead link is detected in time to reconnect within the lease.
func TestWitnessTimeout(t *testing.T) {
	timing := ha.DefaultLeaseTiming()
	quiet := timing.Lease/3 + 2*timing.Tick
	again := WitnessConnOptions().ReadTimeout + minRedialDelay*3/2
	if WitnessConnOptions().ReadTimeout < quiet+timing.Lease/10 || again > timing.Lease*3/4 {
		t.Errorf("read timeout %s: heartbeats are sent every %s, and the link is redialled after %s with a lease of %s",
			WitnessConnOptions().ReadTimeout, quiet, again, timing.Lease)
	}
}

// TestEveryPathCarriesEveryMessage checks that a dead path delays nothing on the other.
func TestEveryPathCarriesEveryMessage(t *testing.T) {
	for dead, want := range []int{1, 1, 2} {
		inBubble(t, func(t *testing.T, ctx context.Context) {
			a, b := newEndpoint(ctx), newEndpoint(ctx)
			connect(a, b, "a")
			a.paths = 2
			var dialMu sync.Mutex // connect counts the dials without a lock
			a.dialPath = func(ctx context.Context, to ha.NodeID, path int) (*wire.Conn, error) {
				if path == dead {
					return blackHole(ctx, false)(ctx, to)
				}
				dialMu.Lock()
				defer dialMu.Unlock()
				return a.dial(ctx, to)
			}
			a.Send("b", ha.Heartbeat{From: "a", Boot: 1, Seq: 1})
			time.Sleep(10 * time.Millisecond)
			b.Send("a", ha.Ack{From: "b", Boot: 1, Seq: 1})
			synctest.Wait()
			if heartbeats, acks := len(b.received()), len(a.received()); heartbeats != want || acks != want {
				t.Errorf("with path %d dead: %d heartbeats and %d acknowledgements, want %d each", dead, heartbeats, acks, want)
			}
		})
	}
}
