package ledger

import (
	"math/rand/v2"
	"slices"
	"testing"
)

func chunksOf(s DiskChunkBitmap, size int64) (chunks []int64) {
	for span := range s.ByteRanges(size) {
		for at := span.Start; at < span.End; at += ChunkSize {
			chunks = append(chunks, at/ChunkSize)
		}
	}
	return chunks
}

func TestSetMatchesPlainBitmap(t *testing.T) {
	const count = 3*regionChunks + 70
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 1))
		var s, other DiskChunkBitmap
		plain := make([]bool, count)
		for i := range random.IntN(20) {
			off := random.Int64N(count * ChunkSize)
			length := min(1+random.Int64N(1<<random.IntN(31)), count*ChunkSize-off)
			[]*DiskChunkBitmap{&s, &other}[i%2].Add(off, length)
			for chunk := off / ChunkSize; chunk*ChunkSize < off+length; chunk++ {
				plain[chunk] = true
			}
		}
		before := chunksOf(other, count*ChunkSize)
		s.Union(other)
		var want []int64
		for chunk, set := range plain {
			if set {
				want = append(want, int64(chunk))
			}
		}
		decoded, err := decodeSet(s.encode(1 << 20))
		must(t, err)
		if !slices.Equal(chunksOf(s, count*ChunkSize), want) || !slices.Equal(chunksOf(decoded, count*ChunkSize), want) {
			t.Fatalf("seed %d: the set or its encoding differs from the plain bitmap", seed)
		}
		if s.Add(0, count*ChunkSize/2); !slices.Equal(chunksOf(other, count*ChunkSize), before) {
			t.Fatalf("seed %d: a union shares memory with its source", seed)
		}
	}
}

func TestLargeSetIsEncodedAsSuperset(t *testing.T) {
	var s DiskChunkBitmap
	for chunk := int64(0); chunk < 10000; chunk++ {
		s.Add((chunk*3+chunk/100*1000)*ChunkSize, 1)
	}
	raw := s.encode(1000)
	coarse, err := decodeSet(raw)
	must(t, err)
	got := chunksOf(coarse, 1<<50)
	if coarse.Union(s); len(raw) > 1000 || len(got) != len(chunksOf(coarse, 1<<50)) || len(got) > 30000 {
		t.Errorf("%d bytes encode %d chunks; want a superset that fills only the small gaps", len(raw), len(got))
	}
}

func TestWholeDiskIsSmall(t *testing.T) {
	var s DiskChunkBitmap
	s.Add(0, 2<<40)
	if raw := s.encode(1 << 20); len(raw) > 8 || testing.AllocsPerRun(1, func() { s.Clone() }) > 200 {
		t.Errorf("a 2 TiB disk encodes to %d bytes, or Clone allocates a region for every 256 MiB", len(raw))
	}
}

func FuzzDecodeSet(f *testing.F) {
	f.Add([]byte{0, 1, 5, 200, 1})
	f.Add([]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 1})
	f.Fuzz(func(t *testing.T, raw []byte) {
		s, err := decodeSet(raw)
		if err != nil || len(s.regions) > 1000 {
			return
		}
		again, err := decodeSet(s.encode(1 << 20))
		if err != nil || !slices.Equal(slices.Collect(s.ByteRanges(1<<50)), slices.Collect(again.ByteRanges(1<<50))) {
			t.Fatalf("the set does not round-trip: %v", err)
		}
	})
}

func FuzzParseLog(f *testing.F) {
	content, _, _ := formatLog("id", []Disk{{"a", 1 << 30}, {"b", 20 << 30}})
	f.Add(content)
	f.Fuzz(func(t *testing.T, raw []byte) {
		if _, err := parseLog(raw, "id"); err == nil && !slices.Equal(raw, content) {
			t.Fatal("a modified log was accepted")
		}
	})
}
