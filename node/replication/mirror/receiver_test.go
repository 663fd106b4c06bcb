package mirror

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/ha/wire"
	"vmctl/node/replication/undo"
	"vmctl/store/bubbletest"
	"vmctl/store/durable"
)

const replicaSize = 1 << 20

func newReceiver(t testing.TB) (*Receiver, *undo.Disk) {
	t.Helper()
	disk, err := undo.Open(filepath.Join(t.TempDir(), "d"), replicaSize)
	must(t, err)
	t.Cleanup(func() { disk.Close() })
	return NewReceiver(ReceiverOptions{Guest: "g", Epoch: 3, Disks: map[string]*undo.Disk{"d": disk}}, discardLogger()), disk
}

func hello() *Hello {
	return &Hello{Guest: "g", Epoch: 3, Disks: []DiskInfo{{Name: "d", Size: replicaSize}}}
}

// sendFrames sends messages to a receiver. It returns the text of the last failure that the
// receiver sent, and the result of Serve.
func sendFrames(r *Receiver, messages ...frame) (failureText string, _ error) {
	owner, peer := pipe()
	served := make(chan error, 1)
	go func() { served <- r.Serve(context.Background(), peer) }()
	reported := make(chan string, 1)
	go func() {
		last := ""
		for {
			kind, body, err := owner.Receive()
			if err != nil {
				reported <- last
				return
			}
			var failure StreamFailure
			if kind == KindError && decode(body, &failure) == nil {
				last = failure.Text
			}
		}
	}()
	for _, m := range messages {
		if owner.Send(m.kind, m.body) != nil {
			break
		}
	}
	err := <-served
	return <-reported, err
}

func TestReceiverRefuses(t *testing.T) {
	change := func(f func(*Hello)) frame {
		h := hello()
		f(h)
		return frame{KindHello, h}
	}
	ok := frame{KindHello, hello()}
	for name, c := range map[string]struct {
		messages []frame
		want     error
	}{
		"stale epoch":    {[]frame{change(func(h *Hello) { h.Epoch = 2 })}, errStaleEpoch},
		"other guest":    {[]frame{change(func(h *Hello) { h.Guest = "x" })}, errDiskMismatch},
		"other size":     {[]frame{change(func(h *Hello) { h.Disks[0].Size++ })}, errDiskMismatch},
		"other disk":     {[]frame{change(func(h *Hello) { h.Disks[0].Name = "x" })}, errDiskMismatch},
		"missing disk":   {[]frame{change(func(h *Hello) { h.Disks = nil })}, errDiskMismatch},
		"no hello":       {[]frame{{KindRollbackMarker, &RollbackMarker{ID: 1}}}, errMessage},
		"second hello":   {[]frame{ok, ok}, errMessage},
		"gap in the ids": {[]frame{ok, {KindWrite, &Write{ID: 2, Data: []byte("x")}}}, errMessage},
		"unknown disk":   {[]frame{ok, {KindWrite, &Write{Disk: 1, ID: 1, Data: []byte("x")}}}, errMessage},
		"not a write":    {[]frame{ok, {KindWrite, "text"}}, errMessage},
		"write outside":  {[]frame{ok, {KindWrite, &Write{ID: 1, Offset: replicaSize, Data: []byte("x")}}}, undo.ErrOutsideDisk},
		"zero outside":   {[]frame{ok, {KindWriteZeroes, &WriteZeroes{ID: 1, Offset: -1, Length: 1}}}, undo.ErrOutsideDisk},
		"marker goes back": {
			[]frame{ok, {KindRollbackMarker, &RollbackMarker{ID: 1, Sequence: 5}}, {KindRollbackMarker, &RollbackMarker{ID: 2, Sequence: 5}}},
			undo.ErrNoSuchMarker,
		},
		"hashes outside":     {[]frame{ok, {KindHashRequest, &HashRequest{Count: replicaSize/chunkSize + 1}}}, errMessage},
		"hashes off a chunk": {[]frame{ok, {KindHashRequest, &HashRequest{Offset: 1, Count: 1}}}, errMessage},
		"too many hashes":    {[]frame{ok, {KindHashRequest, &HashRequest{Count: 1 << 31}}}, errMessage},
	} {
		t.Run(name, func(t *testing.T) {
			r, _ := newReceiver(t)
			reported, err := sendFrames(r, c.messages...)
			if !errors.Is(err, c.want) {
				t.Errorf("Serve: %v, want %v", err, c.want)
			}
			if reported == "" || !strings.Contains(err.Error(), reported) {
				t.Errorf("the owner received %q, but the error is %v", reported, err)
			}
		})
	}
}

// Frames that were already received must not be applied after Stop returns.
func TestNothingLandsAfterStop(t *testing.T) {
	for range 20 {
		r, disk := newReceiver(t)
		owner, peer := pipe()
		served := make(chan error, 1)
		go func() { served <- r.Serve(context.Background(), peer) }()
		go func() {
			for {
				if _, _, err := owner.Receive(); err != nil {
					return
				}
			}
		}()
		must(t, owner.Send(KindHello, hello()))
		const before = 20
		reached := make(chan struct{})
		go func() {
			data := make([]byte, 4096)
			for id := uint64(1); ; id++ {
				data[0]++
				if owner.Send(KindWrite, &Write{ID: id, Offset: int64(id%200) * 4096, Data: data}) != nil {
					return
				}
				if id == before {
					close(reached)
				}
			}
		}()
		<-reached
		r.Stop()
		image := make([]byte, replicaSize)
		_, err := disk.ReadAt(image, 0)
		must(t, err)
		<-served
		after := make([]byte, replicaSize)
		_, err = disk.ReadAt(after, 0)
		must(t, err)
		if !bytes.Equal(image, after) {
			t.Fatal("a write landed after Stop")
		}
		if _, err := sendFrames(r, frame{KindHello, hello()}); !errors.Is(err, errStopped) {
			t.Fatalf("a stream after Stop: %v", err)
		}
		owner.Close()
	}
}

func TestNewerStreamReplacesOlder(t *testing.T) {
	r, _ := newReceiver(t)
	first, peer := pipe()
	served := make(chan error, 1)
	go func() { served <- r.Serve(context.Background(), peer) }()
	must(t, first.Send(KindHello, hello()))
	must(t, first.Send(KindWrite, &Write{ID: 1, Data: []byte("x")}))
	if kind, _, err := first.Receive(); kind != KindAck || err != nil {
		t.Fatalf("answer %d, %v", kind, err)
	}
	newer := hello()
	newer.Epoch = 4
	_, err := sendFrames(r, frame{KindHello, newer}, frame{KindRollbackMarker, "bad"})
	if !errors.Is(err, errMessage) {
		t.Fatalf("second stream: %v", err)
	}
	if err := <-served; err == nil {
		t.Fatal("the first stream was not closed")
	}
	if _, err := sendFrames(r, frame{KindHello, hello()}); !errors.Is(err, errStaleEpoch) {
		t.Fatalf("stream with the previous epoch: got %v, want errStaleEpoch", err)
	}
	if err := r.WaitForMarker(t.Context(), 1); !errors.Is(err, ErrLinkLost) {
		t.Fatalf("marker without a stream: %v", err)
	}
}

func TestWritesAreFlushedSoon(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		r, _ := newReceiver(t)
		owner, peer := pipe()
		served := make(chan error, 1)
		go func() { served <- r.Serve(context.Background(), peer) }()
		must(t, owner.Send(KindHello, hello()))
		must(t, owner.Send(KindWrite, &Write{ID: 1, Data: []byte("x")}))
		_, _, err := owner.Receive()
		must(t, err)
		dirty := func() bool {
			synctest.Wait()
			r.mu.Lock()
			defer r.mu.Unlock()
			return r.syncs.synced != r.syncs.written
		}
		if !dirty() {
			t.Error("not dirty after a write")
		}
		time.Sleep(1100 * time.Millisecond)
		if dirty() {
			t.Error("dirty after more than a second")
		}
		owner.Close()
		<-served
	})
}

// TestUndoLogsAreFlushedOnlyInAPause proves that a steady writer does not pay for flushing the undo
// logs, and that a failover finds them flushed.
func TestUndoLogsAreFlushedOnlyInAPause(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		var imageSyncs, logSyncs atomic.Int64
		path := filepath.Join(t.TempDir(), "d")
		disk, err := undo.OpenWithFileSystem(durable.FileSystem{BeforeChange: func(c durable.FileChange) error {
			if c.Kind == durable.Sync && c.Path == path {
				imageSyncs.Add(1)
			} else if c.Kind == durable.Sync {
				logSyncs.Add(1)
			}
			return nil
		}}, path, replicaSize)
		must(t, err)
		defer disk.Close()
		must(t, disk.SetRollbackMarker(1))
		r := NewReceiver(ReceiverOptions{Guest: "g", Epoch: 3, Disks: map[string]*undo.Disk{"d": disk}}, discardLogger())
		owner, peer := pipe()
		served := make(chan error, 1)
		go func() { served <- r.Serve(context.Background(), peer) }()
		must(t, owner.Send(KindHello, hello()))
		synctest.Wait()
		imageSyncs.Store(0)
		r.syncs.limit = maxUnsyncedLimit
		for id := range uint64(35) {
			must(t, owner.Send(KindWrite, &Write{ID: id + 1, Data: []byte("x")}))
			_, _, err := owner.Receive()
			must(t, err)
			time.Sleep(100 * time.Millisecond)
		}
		must(t, r.Sync()) // as in a commit
		if image, log := imageSyncs.Load(), logSyncs.Load(); image != 4 || log != 0 {
			t.Errorf("under steady writes, the image was flushed %d times and the undo log %d times, want 4 and 0", image, log)
		}
		time.Sleep(1250 * time.Millisecond)
		if logSyncs.Load() != 1 {
			t.Errorf("after the writes stopped, the undo log was flushed %d times, want 1", logSyncs.Load())
		}
		owner.Close()
		<-served
	})
}

func FuzzDecodeWrite(f *testing.F) {
	for _, w := range []*Write{{}, {Disk: 7, ID: 1 << 40, Offset: 1 << 33, Data: []byte("data")}, {Data: make([]byte, 300)}} {
		raw, err := msgpack.Marshal(w)
		must(f, err)
		f.Add(raw)
	}
	f.Add([]byte{0x94, 0xcc})
	f.Fuzz(func(t *testing.T, raw []byte) {
		w, err := decodeWrite(raw)
		if err != nil {
			return
		}
		if w.Offset < 0 || len(w.Data) > len(raw) {
			t.Fatalf("%+v is accepted", w)
		}
		again, err := msgpack.Marshal(&w)
		must(t, err)
		same, err := decodeWrite(again)
		if err != nil || same.Disk != w.Disk || same.ID != w.ID || same.Offset != w.Offset || !bytes.Equal(same.Data, w.Data) {
			t.Fatalf("%+v round-tripped to %+v (%v)", w, same, err)
		}
	})
}

// FuzzReceiver sends an arbitrary frame after a valid Hello. Serve must return, and only valid
// frames may change the disk.
func FuzzReceiver(f *testing.F) {
	for kind, body := range map[wire.FrameKind]any{
		KindWrite: &Write{ID: 1, Offset: 4096, Data: []byte("x")}, KindWriteZeroes: &WriteZeroes{ID: 1, Length: 9},
		KindRollbackMarker: &RollbackMarker{ID: 1, Sequence: 2}, KindHashRequest: &HashRequest{ID: 1, Count: 2}, KindHello: hello(),
	} {
		raw, err := msgpack.Marshal(body)
		must(f, err)
		f.Add(uint8(kind), raw)
	}
	f.Fuzz(func(t *testing.T, kind uint8, raw []byte) {
		r, disk := newReceiver(t)
		script := &scriptedStream{frames: []frame{{KindHello, hello()}, {wire.FrameKind(kind), msgpack.RawMessage(raw)}}}
		if err := r.Serve(t.Context(), script); err == nil {
			t.Fatal("Serve returned nil")
		}
		if disk.Size() != replicaSize {
			t.Fatal("size changed")
		}
	})
}

// FuzzOwner passes an arbitrary reply to the owner.
func FuzzOwner(f *testing.F) {
	for kind, body := range map[wire.FrameKind]any{
		KindAck: &Ack{ID: 1}, KindHashReply: &HashReply{ID: 1, Sums: make([]byte, 16)}, KindError: &StreamFailure{Text: "no"},
	} {
		raw, err := msgpack.Marshal(body)
		must(f, err)
		f.Add(uint8(kind), raw)
	}
	f.Fuzz(func(t *testing.T, kind uint8, raw []byte) {
		r, err := New(Options{
			Guest: "g", MarkReplicaOutdated: func(context.Context) error { return nil }, MarkReplicaInSync: func(context.Context) error { return nil },
			Disks: []Disk{{Name: "d", Size: 5, OpenLiveDisk: func(context.Context) (LiveDiskReader, error) { return nil, os.ErrNotExist }}},
		}, discardLogger())
		must(t, err)
		l := &link{r: r, requests: map[uint64]*peerRequest{1: {chunks: 1, done: make(chan struct{})}}}
		l.expectAck(time.Now())
		_ = l.handleMessage(wire.FrameKind(kind), raw)
	})
}

// scriptedStream is a Stream that returns the given frames and then fails.
type scriptedStream struct{ frames []frame }

func (s *scriptedStream) Send(wire.FrameKind, any) error { return nil }
func (s *scriptedStream) Close() error                   { return nil }

func (s *scriptedStream) Receive() (wire.FrameKind, []byte, error) {
	if len(s.frames) == 0 {
		return 0, nil, os.ErrClosed
	}
	f := s.frames[0]
	s.frames = s.frames[1:]
	if raw, ok := f.body.(msgpack.RawMessage); ok {
		return f.kind, raw, nil
	}
	raw, err := msgpack.Marshal(f.body)
	return f.kind, raw, err
}
