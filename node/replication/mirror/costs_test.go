package mirror

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/ha/wire"
	"vmctl/store/bubbletest"
)

// countingStream is an owner's stream that counts what it is asked to do.
type countingStream struct {
	*wire.Conn
	flushes, diskWrites, pacedBytes atomic.Int64
}

func (c *countingStream) Send(kind wire.FrameKind, body any) error {
	if kind == KindFlush {
		c.flushes.Add(1)
	}
	return c.Conn.Send(kind, body)
}

func (c *countingStream) NoteDiskWrite() { c.diskWrites.Add(1) }

func (c *countingStream) BeginTransfer(_ context.Context, bytes int) func() {
	c.pacedBytes.Add(int64(bytes))
	return func() {}
}

func (g *replicationFixture) attachCounting() *countingStream {
	owner, peer := pipe()
	stream := &countingStream{Conn: owner}
	owner.SetLinkShare(stream)
	g.peerCalls.Go(func() { _ = g.receiver.Serve(context.Background(), peer) })
	g.peerCalls.Go(func() {
		_ = g.owner.AttachStream(context.Background(), stream, ReplicaInfo{})
	})
	expectPhase(g, InSync)
	return stream
}

func TestOnlyResyncDataGivesWay(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g := newRig(t, 1<<20, nil)
		stream := g.attachCounting()
		must(t, g.write(0, []byte("commit"), 0))
		if stream.pacedBytes.Load() != 2*768<<10 || stream.diskWrites.Load() != 1 {
			t.Errorf("%d bytes gave way to %d writes", stream.pacedBytes.Load(), stream.diskWrites.Load())
		}
		g.stop()
	})
}

func TestConcurrentFlushesMerge(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, d := newDriveRig(t, 1<<20, nil)
		g.last.cut()
		stream := g.attachCounting()
		stream.flushes.Store(0)
		release := d.block()

		for range 2 { // the second write must not rely on the first sync
			must(t, g.write(0, []byte("commit"), 0))
			for i := range 8 {
				isDone := background(t, requestLog{g.owner, i % 2}.Flush)
				if isDone() {
					t.Error("a flush completed before the sync")
				}
			}
		}
		release()
		synctest.Wait()

		if stream.flushes.Load() != 2 || !slices.Equal(d.log, []string{"write", "write", "sync", "sync"}) {
			t.Errorf("16 flushes took %d frames, and the drive saw %v", stream.flushes.Load(), d.log)
		}
		g.stop()
	})
}

func TestWithheldWritesReachThePeerButDoNotComplete(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, _ := newDriveRig(t, 1<<20, nil)
		for i, end := range []func(release func()){
			func(release func()) { release() },
			func(func()) { <-time.After(time.Second) },
		} {
			release := g.owner.WithholdCompletions(time.Second)
			isDone := background(t, func() error { return g.write(i, []byte("commit"), 0) })
			if isDone() {
				t.Error("a withheld write has completed")
			}
			g.owner.AwaitForwardedWrites(t.Context())
			must(t, g.checkEqual())

			end(release)
			if !isDone() {
				t.Error("the write does not complete")
			}
			release()
		}
		g.stop()
	})
}

func TestWritesThatArriveTogetherShareAnAck(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		g, d := newDriveRig(t, 1<<20, nil)
		g.last.cut()
		d.set(func() { d.log = nil })
		near, far := net.Pipe()
		g.peerCalls.Go(func() { _ = g.receiver.Serve(context.Background(), wire.NewConn(far, wire.Options{})) })

		hello := &Hello{Guest: "g", Epoch: 3}
		for _, name := range names {
			hello.Disks = append(hello.Disks, DiskInfo{Name: name, Size: 1 << 20})
		}
		frames := []frame{{KindHello, hello}}
		for i, text := range []string{"first", "other", "third"} {
			g.live[0].set([]byte(text), int64(i))
			frames = append(frames, frame{KindWrite, &Write{ID: uint64(i + 1), Offset: int64(i), Data: []byte(text)}})
		}
		frames = append(frames, frame{KindFlush, &Flush{ID: 4}})
		var packet []byte
		var err error
		for _, f := range frames {
			packet, err = wire.AppendFrame(packet, 1<<20, f.kind, f.body)
			must(t, err)
		}
		_, err = near.Write(packet)
		must(t, err)

		owner := wire.NewConn(near, wire.Options{})
		for _, want := range []Ack{{ID: 3}, {ID: 4, Synced: 4}} {
			var got Ack
			_, body, err := owner.Receive()
			must(t, errors.Join(err, decode(body, &got)))
			if got != want {
				t.Errorf("got the ack %+v, want %+v", got, want)
			}
		}
		if !slices.Equal(d.log, []string{"write", "write", "write", "sync"}) {
			t.Errorf("the drive saw %v", d.log)
		}
		must(t, g.checkEqual())
		owner.Close()
		g.stop()
	})
}

// TestPreallocatedDiskLogsOnlyFlushes restarts the agent, because QEMU then reconnects the request log
// only when it has a request for it.
func TestPreallocatedDiskLogsOnlyFlushes(t *testing.T) {
	g := startLoggedGuest(t)
	g.mirror.Preallocated = names[:1]
	must(t, errors.Join(g.mirror.Stop(t.Context()), g.mirror.Start(t.Context())))
	eventually(t, "the resync", func() bool { return g.owner.State().Phase == InSync })
	for _, step := range [][]string{{"write -P 1 0 4k", "write"}, {"flush", "sync"}, {"write -f -P 2 8k 4k", "write", "sync"}} {
		got := g.request(step[0])
		if !slices.Equal(got, step[1:]) {
			t.Errorf("%s: the peer's drive saw %v, want %v", step[0], got, step[1:])
		}
	}

	g.stop()
	g.serve()
	g.request("write -P 3 0 4k")
	if !g.owner.mustWriteThrough(0) {
		t.Error("a write has made a round trip through the request log")
	}
	g.request("flush")
	if g.owner.mustWriteThrough(0) {
		t.Error("a flush has not reached the agent")
	}
}
