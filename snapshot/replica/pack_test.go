package replica

import (
	"bytes"
	"crypto/rand"
	"testing"
)

// TestCompressState checks that device state survives a round trip and never grows, and that
// damaged or oversized data is rejected.
func TestPack(t *testing.T) {
	noise := make([]byte, 5000)
	_, _ = rand.Read(noise)
	for _, blob := range [][]byte{nil, noise, bytes.Repeat([]byte{1, 0, 0, 0}, 50_000)} {
		small, packed := pack(blob)
		if len(small) > len(blob) || packed != (len(blob) > 100_000) {
			t.Errorf("%d bytes are packed to %d: %t", len(blob), len(small), packed)
		}
		if !packed {
			continue
		}
		if back, err := unpack(small); err != nil || !bytes.Equal(back, blob) {
			t.Errorf("%d bytes come back as %d, %v", len(blob), len(back), err)
		}
		small[len(small)/2] ^= 1
		if back, err := unpack(small); err == nil && bytes.Equal(back, blob) {
			t.Error("damage goes unseen")
		}
	}
	bomb, _ := pack(make([]byte, maxBlob+1<<20))
	if _, err := unpack(bomb); err == nil {
		t.Errorf("%d bytes become more than %d", len(bomb), maxBlob)
	}
}

// TestOlderPeerGetsUncompressedState checks that device state is sent uncompressed to a peer that
// does not set Ready.Unpacks.
func TestOlderPeer(t *testing.T) {
	cfg := peerIn(t, t.TempDir())
	src := newSource(t, 1, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	if _, sent := src.mustCheckpoint(); sent.Blob >= len(blobOf(1)) {
		t.Errorf("%d bytes of %d are sent", sent.Blob, len(blobOf(1)))
	}
	src.sender.unpacks = false
	for range 2 {
		if n, sent := src.mustCheckpoint(); sent.Blob != len(blobOf(n)) {
			t.Errorf("%d bytes of %d are sent", sent.Blob, len(blobOf(n)))
		}
	}
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	if n := verify(t, cfg, src.instants, 4); n != 3 {
		t.Errorf("took over %d", n)
	}
}
