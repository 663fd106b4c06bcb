package vm

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/store/seedtest"
)

// fakeRedirector plays QEMU's side of the output buffering of one NIC.
type hypervisor struct {
	*testing.T
	gate    *Gate
	out, in net.Conn
}

func newHypervisor(t *testing.T) *hypervisor {
	t.Helper()
	dir, err := os.MkdirTemp("", "out") // socket paths must be short
	must(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	sockets := Sockets{Out: filepath.Join(dir, "out"), In: filepath.Join(dir, "in")}
	conns := map[string]chan net.Conn{}
	for _, path := range []string{sockets.Out, sockets.In} {
		listener, err := net.Listen("unix", path)
		must(t, err)
		accepted := make(chan net.Conn, 1)
		conns[path] = accepted
		go func() {
			defer listener.Close()
			if conn, err := listener.Accept(); err == nil {
				accepted <- conn
			}
		}()
	}
	gate, err := Join(t.Context(), []Sockets{sockets})
	must(t, err)
	h := &hypervisor{T: t, gate: gate, out: <-conns[sockets.Out], in: <-conns[sockets.In]}
	t.Cleanup(func() { _ = gate.Close(); _ = h.out.Close(); _ = h.in.Close() })
	return h
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// numberedFrame returns a frame in QEMU's format whose payload starts with n.
func frame(n, size int) []byte {
	f := make([]byte, outputHeader+max(size, 4))
	binary.BigEndian.PutUint32(f, uint32(len(f)-outputHeader))
	binary.BigEndian.PutUint32(f[4:], 12)
	binary.BigEndian.PutUint32(f[outputHeader:], uint32(n))
	return f
}

func (h *hypervisor) sends(frame []byte) {
	h.Helper()
	_, err := h.out.Write(frame)
	must(h.T, err)
}

// receive returns the number of the next released frame. ok is false if none arrives within
// timeout.
func (h *hypervisor) gets(patience time.Duration) (n int, ok bool) {
	h.Helper()
	must(h.T, h.in.SetReadDeadline(time.Now().Add(patience)))
	var head [outputHeader]byte
	if _, err := io.ReadFull(h.in, head[:1]); err != nil {
		return 0, false
	}
	must(h.T, h.in.SetReadDeadline(time.Now().Add(10*time.Second)))
	_, err := io.ReadFull(h.in, head[1:])
	must(h.T, err)
	body := make([]byte, binary.BigEndian.Uint32(head[:]))
	_, err = io.ReadFull(h.in, body)
	must(h.T, err)
	return int(binary.BigEndian.Uint32(body)), true
}

// TestNothingLeavesEarly checks, for a random sequence of frames, checkpoints, releases and
// pass-through periods, that each frame leaves exactly once, in order, and never before its
// checkpoint is released.
func TestNothingLeavesEarly(t *testing.T) {
	seed := seedtest.Seed()
	t.Logf("seed %d", seed)
	h := newHypervisor(t)
	if wrong := h.tale(seed, h.gate.Release); wrong != "" {
		t.Error(wrong)
	}
}

// TestEarlyReleaseIsDetected checks that the random test catches a buffer that releases one
// checkpoint too many.
func TestMutant(t *testing.T) {
	h := newHypervisor(t)
	wrong := h.tale(7, func(n uint64) { h.gate.Release(n + 1) })
	if t.Log(wrong); wrong == "" {
		t.Error("nobody has seen it")
	}
}

// runRandomOps sends, marks and releases at random. It returns the first violation, or "".
func (h *hypervisor) tale(seed uint64, release func(uint64)) (wrong string) {
	random := rand.New(rand.NewPCG(seed, 0))
	sent, marked, may, left := 0, []int{0}, 0, 0 // marked[n] counts the frames up to checkpoint n
	open := false
	for step := range 3000 {
		switch what := random.IntN(100); {
		case what < 60:
			f := frame(sent, random.IntN(3000))
			cut := random.IntN(len(f))
			h.sends(f[:cut])
			h.sends(f[cut:])
			sent++
			if open {
				may = sent
			}
		case what < 80:
			h.gate.Mark(uint64(len(marked)))
			marked = append(marked, sent)
		case what < 95:
			n := random.IntN(len(marked))
			release(uint64(n))
			may = max(may, marked[n])
		case what < 97:
			h.gate.Open()
			h.gate.Mark(uint64(len(marked))) // drains the socket, so all frames have left
			marked = append(marked, sent)
			open, may = true, sent
		default:
			h.gate.Mark(uint64(len(marked)))
			marked = append(marked, sent)
			h.gate.Hold()
			open = false
		}
		for left < may {
			n, ok := h.gets(10 * time.Second)
			if !ok || n != left {
				return fmt.Sprintf("frame %d leaves (%t), want %d of %d", n, ok, left, may)
			}
			left++
		}
		if step%20 != 0 {
			continue
		}
		if n, ok := h.gets(time.Millisecond); ok {
			return fmt.Sprintf("frame %d leaves, and may not: %d were let out", n, may)
		}
	}
	if n, ok := h.gets(50 * time.Millisecond); ok {
		return fmt.Sprintf("frame %d leaves, and may not: %d were let out", n, may)
	}
	if left < 100 || sent-left > sent/2 {
		return fmt.Sprintf("%d frames left of %d: the test shows little", left, sent)
	}
	return ""
}

// TestAnnouncement checks that a QEMU self-announcement, which lacks the vnet header, is given one.
func TestAnnouncement(t *testing.T) {
	h := newHypervisor(t)
	frame := append(bytes.Repeat([]byte{0xff}, 6), "from us, and more"...)
	sent := binary.BigEndian.AppendUint32(nil, uint32(len(frame)))
	h.sends(append(binary.BigEndian.AppendUint32(sent, 12), frame...))
	h.gate.Mark(1)
	h.gate.Release(1)
	got := make([]byte, outputHeader+12+len(frame))
	must(t, h.in.SetReadDeadline(time.Now().Add(10*time.Second)))
	_, err := io.ReadFull(h.in, got)
	must(t, err)
	if size := binary.BigEndian.Uint32(got); int(size) != 12+len(frame) || !bytes.Equal(got[outputHeader:outputHeader+12], make([]byte, 12)) || !bytes.Equal(got[outputHeader+12:], frame) {
		t.Errorf("%q leaves", got)
	}
}

// TestPending checks that Pending signals a buffered frame until Mark assigns it to a checkpoint.
func TestWaits(t *testing.T) {
	h := newHypervisor(t)
	sent := time.Now()
	h.sends(frame(1, 100))
	select {
	case since := <-h.gate.Waits():
		if since.Before(sent) {
			t.Errorf("it waits since %v, and was sent at %v", since, sent)
		}
	case <-time.After(10 * time.Second):
		t.Fatal("nobody hears that it waits")
	}
	h.sends(frame(2, 100))
	h.gate.Mark(1)
	select {
	case <-h.gate.Waits():
		t.Error("it waits, and belongs to a checkpoint")
	default:
	}
}

// TestOutputBufferFull checks that excess frames are dropped whole and that the others leave in
// order.
func TestFull(t *testing.T) {
	h := newHypervisor(t)
	const size = 60_000
	most := outputMost / size
	for n := range most + 50 {
		h.sends(frame(n, size))
	}
	h.gate.Mark(1)
	held, dropped := h.gate.Held()
	if held > int64(most)*(size+outputHeader) || dropped < 40*size {
		t.Errorf("%d bytes are held, %d were dropped", held, dropped)
	}
	h.gate.Release(1)
	for want := range int(held / (size + outputHeader)) {
		if n, ok := h.gets(10 * time.Second); !ok || n != want {
			t.Fatalf("frame %d leaves, want %d", n, want)
		}
	}
	h.sends(frame(7, 100))
	h.gate.Mark(2)
	h.gate.Release(2)
	if n, ok := h.gets(10 * time.Second); !ok || n != 7 {
		t.Errorf("after there is room again: %d, %t", n, ok)
	}
	batches := h.gate.cards[0].held
	for _, b := range batches[:cap(batches)] {
		if b.frames != nil {
			t.Fatal("memory is kept of frames that have left")
		}
	}
	if median, p99 := h.gate.Delay(); median == 0 || p99 < median {
		t.Errorf("held for %v, %v", median, p99)
	}
}

// TestOutputBufferBroken checks that Broken fires when QEMU closes the connection or sends a
// malformed frame.
func TestBroken(t *testing.T) {
	for name, end := range map[string]func(*hypervisor){
		"closed":   func(h *hypervisor) { must(t, h.out.Close()) },
		"nonsense": func(h *hypervisor) { h.sends(bytes.Repeat([]byte{0xff}, 100)) },
	} {
		t.Run(name, func(t *testing.T) {
			h := newHypervisor(t)
			end(h)
			select {
			case <-h.gate.Broken():
			case <-time.After(10 * time.Second):
				t.Error("nobody hears of it")
			}
			h.gate.Mark(1)
			h.gate.Release(1)
			if n, ok := h.gets(20 * time.Millisecond); ok {
				t.Errorf("frame %d leaves", n)
			}
		})
	}
}

func TestTraffic(t *testing.T) {
	const table = " tap10: 1 1 0 0 0 0 0 0 2 1\n  tap1:700 5 0 0 0 0 0 0 300 4\n"
	if sent, received, found := Traffic(table, "tap1"); sent != 700 || received != 300 || !found {
		t.Error(sent, received, found)
	}
	if _, _, found := Traffic(table, ""); found {
		t.Error("a card without a tap is found")
	}
}
