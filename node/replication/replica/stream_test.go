package replica

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/store/bubbletest"
	"vmctl/vm/memory"

	"github.com/vmihailenco/msgpack/v5"
	"golang.org/x/sys/unix"
)

func TestCloseEndsItsReceivers(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	r := mustOpen(t, cfg)
	if _, err := Open(t.Context(), cfg); !errors.Is(err, errInUse) {
		t.Errorf("opened twice: %v", err)
	}
	src := newSource(t, 1, 3, cfg.Disks.(testDisks))
	_, first := src.attach(r)
	_, second := dialReady(t, r)
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	for _, done := range []<-chan error{first, second} {
		if err := <-done; err == nil {
			t.Error("the receiver of a closed stream returned no error")
		}
	}
	if _, err := r.Promote(t.Context(), 9); !errors.Is(err, errClosed) {
		t.Errorf("Promote of a closed replica: got %v, want errClosed", err)
	}
	_, done := dial(r)
	if err := <-done; !errors.Is(err, errClosed) {
		t.Errorf("stream to a closed replica: %v", err)
	}
	if err := r.Close(); err != nil {
		t.Error(err)
	}
}

func dialReady(t *testing.T, r *Replica) (*link, <-chan error) {
	t.Helper()
	l, done := dial(r)
	if kind, _, err := l.Receive(); err != nil || kind != KindReady {
		t.Fatalf("kind %d, %v", kind, err)
	}
	return l, done
}

// TestNewStreamSupersedesOld checks that a sender can reconnect while its old stream is still open,
// and that the old stream's staged checkpoint is refused.
func TestNewStreamSupersedesOld(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 2, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	src.mustCheckpoint()
	old, _ := dialReady(t, r)
	n, _ := src.sender.NextSequence()
	stale := beginMessage{Epoch: 3, Sequence: n, Base: 0, Root: n, RAMSize: ramPages * memory.PageSize, Spec: []byte("spec")}
	if err := old.Send(KindBegin, stale); err != nil {
		t.Fatal(err)
	}
	src.restart()
	src.attach(r)
	last, _ := src.mustCheckpoint()
	if err := old.Send(KindEnd, endMessage{Epoch: 3, Sequence: n, Checksum: memory.NewChunkStreamChecksum().Sum(), BlobSum: emptySum}); err != nil {
		t.Fatal(err)
	}
	if kind, _, err := old.Receive(); err != nil || kind != KindRefused {
		t.Errorf("kind %d, %v", kind, err)
	}
	_ = r.Close()
	if got := verify(t, cfg, src.ramAtPause, 4); got != last {
		t.Errorf("holds %d", got)
	}
}

// TestPromoteAfterAFailedApply checks that Promote first completes a commit that failed while
// applying its delta.
func TestPromoteAfterAFailedApply(t *testing.T) {
	cfg, armed := configIn(t, t.TempDir()), false
	cfg.fileHook = func(change, _ string) error {
		if armed && change == "page" {
			armed = false
			return errTorn
		}
		return nil
	}
	src := newSource(t, 4, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	src.mustCheckpoint()
	armed = true
	n, _ := src.mustCheckpoint()
	if mustStatus(t, r).Resumable {
		t.Fatal("the delta was applied")
	}
	c, err := r.Promote(t.Context(), 4)
	if err != nil || c.Sequence != n {
		t.Fatalf("promoted checkpoint %d: %v", c.Sequence, err)
	}
	if got, err := os.ReadFile(c.RAMPath); err != nil || !bytes.Equal(got, src.ramAtPause[n]) {
		t.Errorf("RAM differs from that captured at checkpoint %d (%v)", n, err)
	}
}

// TestSweptStageIsNotCommitted checks that a checkpoint is refused if recovery from a failed write
// has removed its staged file.
func TestSweptStageIsNotCommitted(t *testing.T) {
	cfg, armed := configIn(t, t.TempDir()), false
	cfg.fileHook = func(change, _ string) error {
		if armed && change == "syncdir" {
			armed = false
			return io.ErrShortWrite
		}
		return nil
	}
	src := newSource(t, 5, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	l, _ := dialReady(t, r)
	if err := l.Send(KindBegin, beginMessage{Epoch: 3, Sequence: 5, Root: 5, RAMSize: ramPages * memory.PageSize}); err != nil {
		t.Fatal(err)
	}
	if err := l.Send(KindDeviceState, blobMessage{Epoch: 3, Sequence: 5}); err != nil { // proves that the Begin was handled
		t.Fatal(err)
	}
	armed = true
	if err := r.InvalidateCheckpoints(t.Context(), 3, 2, "off"); err == nil || armed {
		t.Fatal("InvalidateCheckpoints did not hit the injected failure")
	}
	_, _ = dialReady(t, r) // reloads the record
	src.disks.writeMarker(t, 5)
	if err := l.Send(KindEnd, endMessage{Epoch: 3, Sequence: 5, Checksum: memory.NewChunkStreamChecksum().Sum(), BlobSum: emptySum}); err != nil {
		t.Fatal(err)
	}
	if kind, _, err := l.Receive(); err != nil || kind != KindRefused {
		t.Errorf("kind %d, %v", kind, err)
	}
	if s := mustStatus(t, r); s.Resumable {
		t.Errorf("status %+v", s)
	}
}

var emptySum = []byte("\xe3\xb0\xc4\x42\x98\xfc\x1c\x14\x9a\xfb\xf4\xc8\x99\x6f\xb9\x24\x27\xae\x41\xe4\x64\x9b\x93\x4c\xa4\x95\x99\x1b\x78\x52\xb8\x55")

// TestSilentPeer checks that attaching a stream and sending a checkpoint time out if the peer never
// answers.
func TestSilentPeer(t *testing.T) {
	bubbletest.Test(t, func(t *testing.T) {
		src := newSource(t, 1, 1, testDisks{dir: t.TempDir()})
		numbers, err := OpenSequenceCounter(filepath.Join(t.TempDir(), "counter"))
		if err != nil {
			t.Fatal(err)
		}
		s, err := NewSender(SenderConfig{Epoch: 1, RAMCopier: src.copy, Sequencer: numbers, AckTimeout: time.Second})
		if err != nil {
			t.Fatal(err)
		}
		near, far := net.Pipe()
		defer far.Close()
		started := time.Now()
		if _, err := s.Attach(t.Context(), wire.NewConn(near, wire.Options{})); !errors.Is(err, ErrLinkLost) {
			t.Errorf("attach: %v", err)
		}
		near, far = net.Pipe()
		peer := wire.NewConn(far, wire.Options{})
		defer peer.Close()
		go func() { _ = peer.Send(KindReady, ReceiverHandshake{}) }()
		if _, err := s.Attach(t.Context(), wire.NewConn(near, wire.Options{})); err != nil {
			t.Fatal(err)
		}
		go func() { _, _ = io.Copy(io.Discard, far) }()
		n, err := s.NextSequence()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.SendCheckpoint(t.Context(), OutgoingCheckpoint{Sequence: n}); !errors.Is(err, ErrLinkLost) || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("send: %v", err)
		}
		if took := time.Since(started); took != 2*time.Second {
			t.Errorf("took %v", took)
		}
		if _, err := s.SendCheckpoint(t.Context(), OutgoingCheckpoint{Sequence: n}); !errors.Is(err, ErrLinkLost) {
			t.Errorf("send without a stream: %v", err)
		}
	})
}

func TestCounterNeverRepeats(t *testing.T) {
	for at := 1; at <= 6; at++ {
		path := filepath.Join(t.TempDir(), "counter")
		last := uint64(0)
		for round := range 4 {
			c, err := OpenSequenceCounter(path)
			if err != nil {
				t.Fatal(err)
			}
			crash := &crashInjector{at: at * (round % 2)}
			c.files.hook = crash.hook
			for i := range uint64(3) {
				n, err := c.Next(i * 5000)
				if err != nil {
					break // simulated crash
				}
				if n <= last || n <= i*5000 {
					t.Fatalf("%d after %d", n, last)
				}
				last = n
			}
		}
	}
	path := filepath.Join(t.TempDir(), "counter")
	if err := os.WriteFile(path, []byte("something else"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := OpenSequenceCounter(path); !errors.Is(err, ErrRecordDamaged) {
		t.Errorf("damaged counter: %v", err)
	}
}

func TestDamagedRecordIsNotTrusted(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 3, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	src.mustCheckpoint()
	_ = r.Close()
	path := filepath.Join(cfg.Dir, recordName)
	good, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for i := 0; i < len(good); i += 1 + len(good)/200 {
		bad := bytes.Clone(good)
		bad[i] ^= 4
		if _, err := decodeRecord(bad); !errors.Is(err, ErrRecordDamaged) {
			t.Fatalf("byte %d: %v", i, err)
		}
		if _, err := decodeRecord(good[:i]); !errors.Is(err, ErrRecordDamaged) {
			t.Fatalf("truncated at %d: %v", i, err)
		}
	}
	if err := os.WriteFile(path, good[:len(good)-1], 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(t.Context(), cfg); !errors.Is(err, ErrRecordDamaged) {
		t.Errorf("open: %v", err)
	}
	outside, err := (&record{Commit: &commit{RAM: "../x.ram", Begin: beginMessage{RAMSize: 4096}, End: endMessage{BlobSum: emptySum}}}).encode()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := decodeRecord(outside); !errors.Is(err, ErrRecordDamaged) {
		t.Errorf("record with a path outside its directory: got %v, want ErrRecord", err)
	}
	if err := Remove(cfg); err != nil {
		t.Fatal(err)
	}
	left, err := os.ReadDir(cfg.RAMDir)
	if _, gone := os.Stat(cfg.Dir); err != nil || len(left) != 0 || !errors.Is(gone, os.ErrNotExist) {
		t.Errorf("%v left after Remove (%v)", left, err)
	}
}

func FuzzRecord(f *testing.F) {
	for _, r := range []*record{{}, {Floor: 3, Invalidation: &invalidationMessage{Epoch: 2, Reason: "off"}},
		{Commit: &commit{RAM: "a.ram", Begin: beginMessage{RAMSize: 4096}, End: endMessage{BlobSum: emptySum}}}} {
		data, err := r.encode()
		if err != nil {
			f.Fatal(err)
		}
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		if r, err := decodeRecord(data); err == nil && r.Commit != nil && filepath.Base(r.Commit.RAM) != r.Commit.RAM {
			t.Fatal("a record with a path outside its directory was accepted")
		}
	})
}

// script is a Stream that replays frames, each encoded as a uint8 kind, a uint16 length and the
// body.
type script struct{ data []byte }

func (s *script) Send(wire.FrameKind, any) error { return nil }
func (s *script) Close() error                   { return nil }

func (s *script) Receive() (wire.FrameKind, []byte, error) {
	if len(s.data) < 3 {
		return 0, nil, io.EOF
	}
	n := min(int(binary.BigEndian.Uint16(s.data[1:])), len(s.data)-3)
	kind, body := wire.FrameKind(s.data[0]), s.data[3:3+n]
	s.data = s.data[3+n:]
	return kind, body, nil
}

// FuzzReceiver sends arbitrary frames to a replica. The replica must not crash, must leave no
// staged files behind, and may report only a valid checkpoint.
func FuzzReceiver(f *testing.F) {
	play := func(frames ...any) []byte {
		var out []byte
		for i := 0; i < len(frames); i += 2 {
			body, err := msgpack.Marshal(frames[i+1])
			if err != nil {
				f.Fatal(err)
			}
			out = append(binary.BigEndian.AppendUint16(append(out, byte(frames[i].(wire.FrameKind))), uint16(len(body))), body...)
		}
		return out
	}
	begin := beginMessage{Epoch: 1, Sequence: 5, Root: 5, RAMSize: 4 * memory.PageSize}
	end := endMessage{Epoch: 1, Sequence: 5, Checksum: memory.NewChunkStreamChecksum().Sum(), BlobSum: emptySum}
	f.Add(play(KindBegin, begin, KindEnd, end))
	f.Add(play(KindBegin, begin, KindRAMChunk, chunkMessage{Epoch: 1, Sequence: 5, Data: make([]byte, 40)}, KindEnd, end))
	f.Add(play(KindBegin, begin, KindDeviceState, blobMessage{Epoch: 1, Sequence: 5, Data: []byte("x")}, KindEnd, end))
	f.Add(play(KindInvalidate, invalidationMessage{Epoch: 1, Sequence: 5, Reason: "off"}, KindBegin, begin))
	f.Add([]byte{byte(KindEnd), 0, 1, 0xc0})
	f.Fuzz(func(t *testing.T, data []byte) {
		root := t.TempDir()
		r, err := Open(t.Context(), Config{Dir: filepath.Join(root, "s"), RAMDir: filepath.Join(root, "r"), Name: "g",
			MaxRAM: func() int64 { return 1 << 20 }, MarkerTimeout: time.Second, BootID: "b"})
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		_ = r.ReceiveCheckpoints(t.Context(), &script{data})
		got := mustStatus(t, r)
		left, err := filepath.Glob(filepath.Join(root, "r", "*"))
		if err != nil || len(left) > 1 || (len(left) == 1) != got.Resumable {
			t.Fatalf("%v left, status %+v", left, got)
		}
		if got.Resumable && (got.Epoch == 0 || got.Sequence == 0 || got.RAMSize > 1<<20) {
			t.Fatalf("status %+v", got)
		}
	})
}

// A child process has a copy of every descriptor until it executes its program.
func TestCloseUnlocksDespiteACopyOfTheDescriptor(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	r := mustOpen(t, cfg)
	inherited, err := unix.Dup(int(r.flock.Fd()))
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(inherited)

	err = errors.Join(r.Close(), Remove(cfg))
	if err != nil {
		t.Error(err)
	}
}
