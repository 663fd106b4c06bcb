package replica

import (
	"bytes"
	"crypto/rand"
	"testing"
)

// TestCompressState checks that device state survives a round trip and never grows, and that
// damaged or oversized data is rejected.
func TestCompressState(t *testing.T) {
	noise := make([]byte, 5000)
	_, _ = rand.Read(noise)
	for _, blob := range [][]byte{nil, noise, bytes.Repeat([]byte{1, 0, 0, 0}, 50_000)} {
		small, compressed := compressState(blob)
		if len(small) > len(blob) || compressed != (len(blob) > 100_000) {
			t.Errorf("%d bytes became %d, compressed: %t", len(blob), len(small), compressed)
		}
		if !compressed {
			continue
		}
		if back, err := decompressState(small); err != nil || !bytes.Equal(back, blob) {
			t.Errorf("%d bytes decompressed to %d, %v", len(blob), len(back), err)
		}
		small[len(small)/2] ^= 1
		if back, err := decompressState(small); err == nil && bytes.Equal(back, blob) {
			t.Error("the corruption was not detected")
		}
	}
	bomb, _ := compressState(make([]byte, maxBlob+1<<20))
	if _, err := decompressState(bomb); err == nil {
		t.Errorf("%d bytes were allowed to decompress to more than %d", len(bomb), maxBlob)
	}
}

// TestOlderPeerGetsUncompressedState checks that device state is sent uncompressed to a peer that
// does not announce Unpacks.
func TestOlderPeerGetsUncompressedState(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 1, 3, cfg.Disks.(testDisks))
	r := mustOpen(t, cfg)
	src.attach(r)
	if _, sent := src.mustCheckpoint(); sent.DeviceStateBytes >= len(deviceStateOf(1)) {
		t.Errorf("%d bytes of %d are sent", sent.DeviceStateBytes, len(deviceStateOf(1)))
	}
	src.sender.peerAcceptsCompressedState = false
	for range 2 {
		if n, sent := src.mustCheckpoint(); sent.DeviceStateBytes != len(deviceStateOf(n)) {
			t.Errorf("%d bytes of %d are sent", sent.DeviceStateBytes, len(deviceStateOf(n)))
		}
	}
	if err := r.Close(); err != nil {
		t.Fatal(err)
	}
	if n := verify(t, cfg, src.ramAtPause, 4); n != 3 {
		t.Errorf("promoted checkpoint %d, want 3", n)
	}
}
