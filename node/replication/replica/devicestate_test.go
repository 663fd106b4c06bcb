package replica

import (
	"bytes"
	"crypto/rand"
	"os"
	"path/filepath"
	"testing"
)

// TestCompressState checks that device state survives a round trip, and that
// damaged or oversized data is rejected.
func TestCompressState(t *testing.T) {
	noise := make([]byte, 5000)
	_, _ = rand.Read(noise)
	s := new(Sender)
	for _, blob := range [][]byte{{1}, noise, bytes.Repeat([]byte{1, 0, 0, 0}, 50_000)} {
		var end endMessage
		small := bytes.Clone(s.compressState(blob, &end))
		if len(small) > min(len(blob), 5000)+16 {
			t.Errorf("%d bytes became %d", len(blob), len(small))
		}
		if back, err := decompressState(small, &end); err != nil || !bytes.Equal(back, blob) || !hasSum(back, end.BlobSum) {
			t.Errorf("%d bytes were unpacked to %d, %v", len(blob), len(back), err)
		}
		small[len(small)/2] ^= 1
		if back, err := decompressState(small, &end); err == nil && hasSum(back, end.BlobSum) {
			t.Error("the corruption was not detected")
		}
	}
	var end endMessage
	if _, err := decompressState(s.compressState(make([]byte, maxBlob+1<<20), &end), &end); err == nil {
		t.Errorf("a device state of more than %d bytes was unpacked", maxBlob)
	}
}

// TestDurableRecordHasOnlySHA256 pins the stored format.
func TestDurableRecordHasOnlySHA256(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	src := newSource(t, 1, 3, cfg.Disks.(testDisks))
	src.attach(mustOpen(t, cfg))
	src.mustCheckpoint()
	src.mustCheckpoint()
	data, err := os.ReadFile(filepath.Join(cfg.Dir, recordName))
	if err != nil || !bytes.HasPrefix(data, []byte(recordMagic)) {
		t.Fatalf("the record starts with %.16q: %v", data, err)
	}
	rec, err := decodeRecord(data)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(rec.Commit.End.BlobSum, sha256Sum(rec.Commit.BlobData)) {
		t.Errorf("the device state has the sum %x", rec.Commit.End.BlobSum)
	}
}
