package mirror

import (
	"bytes"
	"context"
	"errors"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/undo"
	"vmctl/store/durable"
)

// holdFixture is a Receiver with one disk and an identity.
type holdFixture struct {
	*Receiver
	disk     *undo.Disk
	identity *ReplicaStateFile
	fail     func(durable.FileChange) error // injects faults, if set

	mu     sync.Mutex
	events []string
}

func newHoldFixture(t *testing.T, limit int64) *holdFixture {
	t.Helper()
	h, dir := &holdFixture{}, t.TempDir()
	files := durable.FileSystem{BeforeChange: func(c durable.FileChange) error {
		if h.fail != nil {
			return h.fail(c)
		}
		return nil
	}}
	var err error
	h.disk, err = undo.OpenWithFileSystem(files, filepath.Join(dir, "d"), replicaSize)
	must(t, err)
	t.Cleanup(func() { h.disk.Close() })
	h.identity, err = OpenReplicaStateFile(files, filepath.Join(dir, "identity"), "1", []string{filepath.Join(dir, "d")})
	must(t, err)
	h.Receiver = NewReceiver(ReceiverOptions{
		Guest: "g", Epoch: 3, Disks: map[string]*undo.Disk{"d": h.disk}, StateFile: h.identity, MaxResyncUndoBytes: limit,
		OnEvent: func(kind, text string) {
			h.mu.Lock()
			defer h.mu.Unlock()
			h.events = append(h.events, kind+": "+text)
		},
	}, discardLogger())
	return h
}

func writeFrame(id uint64, off int64, b byte) frame {
	return frame{KindWrite, &Write{ID: id, Offset: off, Data: bytes.Repeat([]byte{b}, 4096)}}
}

// runSession sends frames, waits for all replies including the one to the end-of-resync message,
// and closes the stream.
func (h *holdFixture) runSession(t *testing.T, frames ...frame) {
	t.Helper()
	owner, peer := pipe()
	served := make(chan error, 1)
	go func() { served <- h.Serve(context.Background(), peer) }()
	go func() {
		for _, f := range frames {
			if owner.Send(f.kind, f.body) != nil {
				return
			}
		}
	}()
	left := map[uint64]bool{}
	whole := false
	for _, f := range frames {
		switch m := f.body.(type) {
		case *Write:
			left[m.ID] = true
		case *WriteZeroes:
			left[m.ID] = true
		case *ResyncEnd:
			whole = true
		}
	}
	for len(left) > 0 || whole {
		kind, body, err := owner.Receive()
		must(t, err)
		switch kind {
		case KindAck:
			var ack Ack
			must(t, decode(body, &ack))
			for id := range left {
				if id <= ack.ID {
					delete(left, id)
				}
			}
		case KindResyncEnd:
			whole = false
		default:
			t.Fatalf("unexpected message from the replica: %q", body)
		}
	}
	must(t, owner.Close())
	<-served
}

func (h *holdFixture) firstByte(t *testing.T) byte {
	t.Helper()
	p := make([]byte, 1)
	_, err := h.disk.ReadAt(p, 0)
	must(t, err)
	return p[0]
}

// A failover during a resync restores the consistent content from before the resync. Once the
// replica is consistent again, a failover keeps the latest writes.
func TestHoldOfAReplica(t *testing.T) {
	const old, mixed = 1, 9
	whole := []frame{{KindHello, hello()}, writeFrame(1, 0, old), {KindResyncEnd, &ResyncEnd{ID: 1}}}
	hold, noKeep := frame{KindResyncBegin, &ResyncBegin{Preserve: true}}, frame{KindResyncBegin, &ResyncBegin{}}
	interrupted := []frame{{KindHello, hello()}, hold, writeFrame(1, 0, 5)}
	inDoubt := []frame{{KindHello, hello()}, noKeep, writeFrame(1, 0, 5)}
	end := frame{KindResyncEnd, &ResyncEnd{ID: 7}}
	for name, c := range map[string]struct {
		before [][]frame
		last   []frame
		want   byte
	}{
		"in a resync":             {[][]frame{whole}, []frame{{KindHello, hello()}, hold, writeFrame(1, 0, mixed)}, old},
		"in the next one":         {[][]frame{whole, interrupted}, []frame{{KindHello, hello()}, hold, writeFrame(1, 0, mixed)}, old},
		"no matter what is doubt": {[][]frame{whole, interrupted}, []frame{{KindHello, hello()}, noKeep, writeFrame(1, 0, mixed)}, old},
		"after it":                {[][]frame{whole, interrupted}, []frame{{KindHello, hello()}, writeFrame(1, 0, mixed), end}, mixed},
		"without one":             {[][]frame{whole}, []frame{{KindHello, hello()}, writeFrame(1, 0, mixed)}, mixed},
		"never whole":             {[][]frame{{frame{KindHello, hello()}, writeFrame(1, 0, old)}}, []frame{{KindHello, hello()}, hold, writeFrame(1, 0, mixed)}, mixed},
		"in doubt before":         {[][]frame{whole, inDoubt}, []frame{{KindHello, hello()}, hold, writeFrame(1, 0, mixed)}, mixed},
	} {
		t.Run(name, func(t *testing.T) {
			h := newHoldFixture(t, 0)
			for _, frames := range c.before {
				h.runSession(t, frames...)
			}
			h.runSession(t, c.last...)
			h.Stop()
			of, err := h.RestorePreResyncContent()
			must(t, err)
			if got := h.firstByte(t); got != c.want {
				t.Errorf("the disk has %d, want %d", got, c.want)
			}
			if back := c.want == old; back == of.IsZero() || back && time.Since(of) > time.Minute {
				t.Errorf("wrong time for the rolled-back content: %v", of)
			}
			if content := h.Consistency(); content.HasPreResyncContent || content.UndoLogBytes != 0 {
				t.Errorf("content is still held afterwards: %+v", content)
			}
		})
	}
}

// If the undo log of a resync exceeds its limit or runs out of space, the replica discards it and
// the resync continues.
func TestHoldIsAbandoned(t *testing.T) {
	full := errors.New("no space left on device")
	for name, c := range map[string]struct {
		limit int64
		fail  func(durable.FileChange) error
	}{
		"limit": {limit: 20 << 10},
		"log": {limit: 1 << 30, fail: func(c durable.FileChange) error {
			if c.Kind == durable.Write && strings.HasPrefix(filepath.Base(c.Path), "hold.log") && c.Offset > 4096 {
				return full
			}
			return nil
		}},
		"image": {limit: 1 << 30, fail: func() func(durable.FileChange) error {
			once := false
			return func(c durable.FileChange) error {
				if c.Kind == durable.Write && filepath.Base(c.Path) == "d" && c.Data[0] == 3 && !once {
					once = true
					return full
				}
				return nil
			}
		}()},
	} {
		t.Run(name, func(t *testing.T) {
			h := newHoldFixture(t, c.limit)
			var fill []frame
			for i := range uint64(16) {
				fill = append(fill, writeFrame(i+1, int64(i)*4096, 1))
			}
			h.runSession(t, append(append([]frame{{KindHello, hello()}}, fill...), frame{KindResyncEnd, &ResyncEnd{ID: 1}})...)
			h.fail = c.fail
			frames := []frame{{KindHello, hello()}, {KindResyncBegin, &ResyncBegin{Preserve: true}}}
			for i := range uint64(16) {
				frames = append(frames, writeFrame(i+1, int64(i)*4096, 2+byte(i)%2))
			}
			h.runSession(t, frames...)
			if content := h.Consistency(); content.HasPreResyncContent || content.Consistent || content.UndoLogBytes != 0 {
				t.Errorf("content: %+v", content)
			}
			if len(h.events) != 1 || !strings.HasPrefix(h.events[0], "undo-folded: ") {
				t.Errorf("noted: %q", h.events)
			}
			image := make([]byte, 16*4096)
			_, err := h.disk.ReadAt(image, 0)
			must(t, err)
			for i := range 16 {
				if image[i*4096] != 2+byte(i)%2 {
					t.Errorf("write %d is missing from the image", i)
				}
			}
		})
	}
}

// Writes that wait for a sync of the resync's undo log are applied in order.
func TestBacklogKeepsTheOrder(t *testing.T) {
	h := newHoldFixture(t, 0)
	h.runSession(t, frame{KindHello, hello()}, writeFrame(1, 0, 1), frame{KindResyncEnd, &ResyncEnd{ID: 1}})
	h.fail = func(c durable.FileChange) error {
		if c.Kind == durable.Sync {
			time.Sleep(2 * time.Millisecond) // lets more writes queue up
		}
		return nil
	}
	frames, want := []frame{{KindHello, hello()}, {KindResyncBegin, &ResyncBegin{Preserve: true}}}, make([]byte, 8)
	for id := uint64(1); id < 200; id++ {
		block := id * 7 % 8
		want[block] = byte(id)
		f := writeFrame(id, int64(block)*4096, byte(id))
		if id%9 == 0 {
			want[block] = 0
			f = frame{KindWriteZeroes, &WriteZeroes{ID: id, Offset: int64(block) * 4096, Length: 4096}}
		}
		frames = append(frames, f)
	}
	h.runSession(t, frames...)
	for block, b := range want {
		p := make([]byte, 1)
		_, err := h.disk.ReadAt(p, int64(block)*4096)
		must(t, err)
		if p[0] != b {
			t.Errorf("block %d contains %d, but the last write was %d", block, p[0], b)
		}
	}
	h.Stop()
	_, err := h.RestorePreResyncContent()
	must(t, err)
	if h.firstByte(t) != 1 {
		t.Error("the disk differs from the held content")
	}
}

// Options.MarkReplicaInSync is called only after the peer has discarded its preserved content from before the
// resync.
func TestWholeBeforeInSync(t *testing.T) {
	g := newRig(t, 1<<20, nil)
	held := make(chan bool, 10)
	g.inSync = func(context.Context) error {
		held <- g.receiver.isHolding() || !g.receiver.Consistency().Consistent
		return nil
	}
	wait := func(what string) {
		t.Helper()
		select {
		case bad := <-held:
			if bad {
				t.Errorf("%s: InSync was called while the replica could still roll back", what)
			}
		case <-time.After(20 * time.Second):
			t.Fatalf("%s: not in sync", what)
		}
	}
	c := g.attach()
	wait("the first copy")
	c.cut()
	must(t, g.write(0, []byte("written while nobody listened"), 70000)) // marks the replica outdated first
	before := make([]byte, 32)
	_, err := g.replicas["d0"].ReadAt(before, 70000)
	must(t, err)
	block := make(chan struct{})
	g.live[0].slow = func() { <-block } // stalls the resync
	c = g.attach()
	for range 1000 {
		if g.receiver.isHolding() {
			break
		}
		time.Sleep(5 * time.Millisecond)
	}
	if !g.receiver.isHolding() {
		t.Error("the replica holds no content during a resync")
	}
	must(t, g.write(1, []byte("in the resync"), 0))
	close(block)
	wait("the resync")
	must(t, g.checkEqual())
	if g.replicas["d0"].HasPreResyncContent() {
		t.Error("content is still held after the resync")
	}
	c.cut()
	g.stop()
}

// The peer sends keepalive acks during a slow log sync, so the owner does not consider it dead.
func TestKeepaliveDuringSlowLogSync(t *testing.T) {
	h := newHoldFixture(t, 0)
	h.runSession(t, frame{KindHello, hello()}, writeFrame(1, 0, 1), frame{KindResyncEnd, &ResyncEnd{ID: 1}})
	h.fail = func(c durable.FileChange) error {
		if c.Kind == durable.Sync && strings.HasPrefix(filepath.Base(c.Path), "hold.log") {
			time.Sleep(5 * keepaliveInterval)
		}
		return nil
	}
	owner, peer := pipe()
	served := make(chan error, 1)
	go func() { served <- h.Serve(context.Background(), peer) }()
	go func() {
		for _, f := range []frame{{KindHello, hello()}, {KindResyncBegin, &ResyncBegin{Preserve: true}}, writeFrame(1, 0, 9)} {
			_ = owner.Send(f.kind, f.body)
		}
	}()
	repeated := 0
	for {
		kind, body, err := owner.Receive()
		must(t, err)
		var ack Ack
		if must(t, decode(body, &ack)); kind != KindAck {
			t.Fatalf("unexpected message from the replica: %q", body)
		}
		if ack.ID == 1 {
			break
		}
		repeated++
	}
	if repeated < 2 {
		t.Errorf("received %d keepalives, want at least 2", repeated)
	}
	must(t, owner.Close())
	<-served
}

// The owner asks the peer to preserve its content during a resync only if the replica is outdated.
// Otherwise an automatic failover would roll back to that content. The owner does not ask if the
// replica may be inconsistent.
func TestOwnerAsksToKeepOnlyWhatDoesNotCount(t *testing.T) {
	for name, c := range map[string]struct {
		before func(*Replicator)
		keep   bool
	}{
		"the replica counts":                    {func(*Replicator) {}, false},
		"the replica is outdated":               {(*Replicator).MarkReplicaOutdated, true},
		"outdated, and writes went past a disk": {func(r *Replicator) { r.MarkReplicaOutdated(); _ = r.RequestFullResync() }, false},
	} {
		t.Run(name, func(t *testing.T) {
			g := newRig(t, 4*chunkSize, nil)
			first := g.attach()
			eventually(t, "in sync", func() bool { return g.owner.State().Phase == InSync })
			must(t, first.owner.Close())
			<-first.attachErr
			c.before(g.owner)
			must(t, (&device{r: g.owner, index: 0}).Discard(0, chunkSize, false)) // gives the resync some work
			asked := make(chan ResyncBegin, 1)
			second := g.attachTo(func(peer *wire.Conn) {
				for {
					kind, body, err := peer.Receive()
					if err != nil {
						return
					}
					if kind == KindResyncBegin {
						var m ResyncBegin
						if err := decode(body, &m); err != nil {
							t.Error(err)
						}
						asked <- m
						return
					}
				}
			})
			if m := <-asked; m.Preserve != c.keep {
				t.Errorf("the hello has Preserve=%t, want %t", m.Preserve, c.keep)
			}
			must(t, second.owner.Close())
			<-second.attachErr
			g.stop()
		})
	}
}

// A replica that stays eligible for failover ends the stream rather than resync without a consistent state.
func TestRequiredHoldIsNeverAbandoned(t *testing.T) {
	for name, before := range map[string][]frame{
		"limit":        {frame{KindHello, hello()}, writeFrame(1, 0, 1), {KindResyncEnd, &ResyncEnd{ID: 1}}},
		"inconsistent": {frame{KindHello, hello()}, writeFrame(1, 0, 1)},
	} {
		t.Run(name, func(t *testing.T) {
			h := newHoldFixture(t, 1)
			h.runSession(t, before...)
			owner, peer := pipe()
			var talking sync.WaitGroup
			talking.Go(func() {
				for _, f := range []frame{{KindHello, hello()}, {KindResyncBegin, &ResyncBegin{Preserve: true, MustPreserve: true}}, writeFrame(1, 0, 9)} {
					_ = owner.Send(f.kind, f.body) // the replica may have ended the stream
				}
			})
			talking.Go(func() {
				defer owner.Close()
				for {
					kind, body, err := owner.Receive()
					if ack := (Ack{}); err != nil || kind != KindAck || decode(body, &ack) != nil || ack.ID > 0 {
						return
					}
				}
			})
			err := h.Serve(t.Context(), peer)
			if talking.Wait(); !errors.Is(err, errCannotHold) || h.firstByte(t) != 1 {
				t.Errorf("the stream ended with %v, and the disk has %d", err, h.firstByte(t))
			}
		})
	}
}
