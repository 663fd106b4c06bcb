package vm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"vmctl/store/seedtest"
)

// fakeRedirector plays QEMU's side of the output buffering of one NIC.
type fakeRedirector struct {
	*testing.T
	buffer  *OutputBuffer
	out, in net.Conn
}

func newFakeRedirector(t *testing.T) *fakeRedirector {
	t.Helper()
	dir, err := os.MkdirTemp("", "out") // socket paths must be short
	must(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	sockets := struct{ Out, In string }{Out: filepath.Join(dir, "out"), In: filepath.Join(dir, "in")}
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
	port, err := connectRedirector(t.Context(), sockets.Out, sockets.In)
	must(t, err)
	buffer := newOutputBuffer()
	must(t, buffer.addNIC(port))
	h := &fakeRedirector{T: t, buffer: buffer, out: <-conns[sockets.Out], in: <-conns[sockets.In]}
	t.Cleanup(func() { _ = buffer.Close(); _ = h.out.Close(); _ = h.in.Close() })
	return h
}

// numberedFrame returns a frame in QEMU's format whose payload starts with n.
func numberedFrame(n, size int) []byte {
	f := make([]byte, frameHeaderSize+max(size, 4))
	binary.BigEndian.PutUint32(f, uint32(len(f)-frameHeaderSize))
	binary.BigEndian.PutUint32(f[4:], 12)
	binary.BigEndian.PutUint32(f[frameHeaderSize:], uint32(n))
	return f
}

func (h *fakeRedirector) send(frame []byte) {
	h.Helper()
	_, err := h.out.Write(frame)
	must(h.T, err)
}

// receive returns the number of the next released frame. ok is false if none arrives within
// timeout.
func (h *fakeRedirector) receive(timeout time.Duration) (n int, ok bool) {
	h.Helper()
	must(h.T, h.in.SetReadDeadline(time.Now().Add(timeout)))
	var head [frameHeaderSize]byte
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
	h := newFakeRedirector(t)
	if violation := h.runRandomOps(seed, h.buffer.ReleaseFramesUpTo); violation != "" {
		t.Error(violation)
	}
}

// TestEarlyReleaseIsDetected checks that the random test catches a buffer that releases one
// checkpoint too many.
func TestEarlyReleaseIsDetected(t *testing.T) {
	h := newFakeRedirector(t)
	violation := h.runRandomOps(7, func(n uint64) { h.buffer.ReleaseFramesUpTo(n + 1) })
	if t.Log(violation); violation == "" {
		t.Error("the early release was not detected")
	}
}

// runRandomOps sends, marks and releases at random. It returns the first violation, or "".
func (h *fakeRedirector) runRandomOps(seed uint64, release func(uint64)) (violation string) {
	random := rand.New(rand.NewPCG(seed, 0))
	sent, marked, allowed, received := 0, []int{0}, 0, 0 // marked[n] counts the frames up to checkpoint n
	open := false
	for step := range 3000 {
		switch what := random.IntN(100); {
		case what < 60:
			f := numberedFrame(sent, random.IntN(3000))
			cut := random.IntN(len(f))
			h.send(f[:cut])
			h.send(f[cut:])
			sent++
			if open {
				allowed = sent
			}
		case what < 80:
			h.buffer.AssignFramesToCheckpoint(uint64(len(marked)))
			marked = append(marked, sent)
		case what < 95:
			n := random.IntN(len(marked))
			release(uint64(n))
			allowed = max(allowed, marked[n])
		case what < 97:
			h.buffer.PassThrough()
			h.buffer.AssignFramesToCheckpoint(uint64(len(marked))) // drains the socket, so all frames have left
			marked = append(marked, sent)
			open, allowed = true, sent
		default:
			h.buffer.AssignFramesToCheckpoint(uint64(len(marked)))
			marked = append(marked, sent)
			h.buffer.ResumeBuffering()
			open = false
		}
		for received < allowed {
			n, ok := h.receive(10 * time.Second)
			if !ok || n != received {
				return fmt.Sprintf("frame %d leaves (%t), want %d of %d", n, ok, received, allowed)
			}
			received++
		}
		if step%20 != 0 {
			continue
		}
		if n, ok := h.receive(time.Millisecond); ok {
			return fmt.Sprintf("frame %d leaves, and may not: %d were let out", n, allowed)
		}
	}
	if n, ok := h.receive(50 * time.Millisecond); ok {
		return fmt.Sprintf("frame %d leaves, and may not: %d were let out", n, allowed)
	}
	if received < 100 || sent-received > sent/2 {
		return fmt.Sprintf("%d frames left of %d: the test shows little", received, sent)
	}
	return ""
}

// TestAnnouncement checks that a QEMU self-announcement, which lacks the vnet header, is given one.
func TestAnnouncement(t *testing.T) {
	h := newFakeRedirector(t)
	frame := append(bytes.Repeat([]byte{0xff}, 6), "from us, and more"...)
	sent := binary.BigEndian.AppendUint32(nil, uint32(len(frame)))
	h.send(append(binary.BigEndian.AppendUint32(sent, 12), frame...))
	h.buffer.AssignFramesToCheckpoint(1)
	h.buffer.ReleaseFramesUpTo(1)
	got := make([]byte, frameHeaderSize+12+len(frame))
	must(t, h.in.SetReadDeadline(time.Now().Add(10*time.Second)))
	_, err := io.ReadFull(h.in, got)
	must(t, err)
	size, body := binary.BigEndian.Uint32(got), got[frameHeaderSize:]
	if int(size) != 12+len(frame) || !bytes.Equal(body[:12], make([]byte, 12)) || !bytes.Equal(body[12:], frame) {
		t.Errorf("%q leaves", got)
	}
}

// TestPending checks that FirstFrameBuffered signals a buffered frame until
// AssignFramesToCheckpoint assigns it to a checkpoint.
func TestPending(t *testing.T) {
	h := newFakeRedirector(t)
	sent := time.Now()
	h.send(numberedFrame(1, 100))
	select {
	case since := <-h.buffer.FirstFrameBuffered():
		if since.Before(sent) {
			t.Errorf("output is pending since %v, but was sent at %v", since, sent)
		}
	case <-time.After(10 * time.Second):
		t.Fatal("pending output was not signaled")
	}
	h.send(numberedFrame(2, 100))
	h.buffer.AssignFramesToCheckpoint(1)
	select {
	case <-h.buffer.FirstFrameBuffered():
		t.Error("output that belongs to a checkpoint was signaled as pending")
	default:
	}
}

// TestOutputBufferFull checks that excess frames are dropped whole and that the others leave in
// order.
func TestOutputBufferFull(t *testing.T) {
	h := newFakeRedirector(t)
	const size = 60_000
	capacity := maxBufferedOutput / size
	for n := range capacity + 50 {
		h.send(numberedFrame(n, size))
	}
	h.buffer.AssignFramesToCheckpoint(1)
	held, dropped := h.buffer.Stats()
	if held > int64(capacity)*(size+frameHeaderSize) || dropped < 40*size {
		t.Errorf("%d bytes are buffered, %d were dropped", held, dropped)
	}
	h.buffer.ReleaseFramesUpTo(1)
	for want := range int(held / (size + frameHeaderSize)) {
		if n, ok := h.receive(10 * time.Second); !ok || n != want {
			t.Fatalf("frame %d was released, want %d", n, want)
		}
	}
	h.send(numberedFrame(7, 100))
	h.buffer.AssignFramesToCheckpoint(2)
	h.buffer.ReleaseFramesUpTo(2)
	if n, ok := h.receive(10 * time.Second); !ok || n != 7 {
		t.Errorf("after the buffer drained: %d, %t", n, ok)
	}
	batches := h.buffer.nics[0].held
	for _, b := range batches[:cap(batches)] {
		if b.frames != nil {
			t.Fatal("the memory of released frames was not freed")
		}
	}
	if median, p99 := h.buffer.DelayPercentiles(); median == 0 || p99 < median {
		t.Errorf("buffering delay: median %v, p99 %v", median, p99)
	}
}

// TestOutputBufferBroken checks that Disconnected fires when QEMU closes the connection or sends a
// malformed frame.
func TestOutputBufferBroken(t *testing.T) {
	for name, end := range map[string]func(*fakeRedirector){
		"closed":   func(h *fakeRedirector) { must(t, h.out.Close()) },
		"nonsense": func(h *fakeRedirector) { h.send(bytes.Repeat([]byte{0xff}, 100)) },
	} {
		t.Run(name, func(t *testing.T) {
			h := newFakeRedirector(t)
			end(h)
			select {
			case <-h.buffer.Disconnected():
			case <-time.After(10 * time.Second):
				t.Error("the disconnect was not signaled")
			}
			h.buffer.AssignFramesToCheckpoint(1)
			h.buffer.ReleaseFramesUpTo(1)
			if n, ok := h.receive(20 * time.Millisecond); ok {
				t.Errorf("frame %d was released", n)
			}
		})
	}
}

// ipFrame returns a frame in QEMU's format with an IPv4 packet whose payload ends with text.
func ipFrame(protocol byte, text string) []byte {
	const vnetHeader, ethernet, ip, tcp = 12, 14, 20, 20
	f := numberedFrame(0, vnetHeader+ethernet+ip+tcp+len(text))
	packet := f[frameHeaderSize+vnetHeader+ethernet:]
	binary.BigEndian.PutUint16(f[len(f)-len(packet)-2:], 0x0800)
	binary.BigEndian.PutUint16(packet[2:], uint16(len(packet)))
	packet[0], packet[9], packet[ip+12] = 0x45, protocol, tcp/4<<4
	copy(packet[ip+tcp:], text)
	return f
}

// A checkpoint carries exactly the TCP frames that its release would send.
func TestFramesToReplay(t *testing.T) {
	const tcp, udp = 6, 17
	h := newFakeRedirector(t)
	for checkpoint, text := range []string{"released", "skipped", "own", "later"} {
		h.send(ipFrame(tcp, text))
		h.send(ipFrame(udp, text))
		h.buffer.AssignFramesToCheckpoint(uint64(checkpoint + 1))
	}
	h.buffer.ReleaseFramesUpTo(1)
	encoded := h.buffer.FramesToReplay(3)
	if want := slices.Concat([]byte{0}, ipFrame(tcp, "skipped"), []byte{0}, ipFrame(tcp, "own")); !bytes.Equal(encoded, want) {
		t.Fatalf("the frames are %q, want %q", encoded, want)
	}

	// With `degraded: hold`, the next host buffers them until a checkpoint of its own is committed.
	next := newFakeRedirector(t)
	must(t, next.buffer.HoldReplay(encoded))
	next.buffer.AssignFramesToCheckpoint(1)
	if again := next.buffer.FramesToReplay(1); !bytes.Equal(again, encoded) {
		t.Fatalf("the next host holds %q", again)
	}
	next.buffer.ReleaseFramesUpTo(1)
	want := slices.Concat(ipFrame(tcp, "skipped"), ipFrame(tcp, "own"))
	got := make([]byte, len(want))
	must(t, next.in.SetReadDeadline(time.Now().Add(5*time.Second)))
	if _, err := io.ReadFull(next.in, got); err != nil || !bytes.Equal(got, want) {
		t.Errorf("the next host sent %q, %v", got, err)
	}

	for _, corrupt := range [][]byte{encoded[:len(encoded)-1], encoded[:3], append([]byte{1}, encoded[1:]...)} {
		if err := next.buffer.HoldReplay(corrupt); !errors.Is(err, errReplayCorrupt) {
			t.Errorf("%q is accepted: %v", corrupt, err)
		}
	}
}
