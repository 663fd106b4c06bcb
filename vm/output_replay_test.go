package vm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"slices"
	"testing"
	"time"
)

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
