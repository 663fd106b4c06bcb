package memory

import (
	"bytes"
	"path/filepath"
	"testing"

	"vmctl/store/seedtest"
)

// TestChangedLines sends a guest's changes through a cache that is smaller than its memory. Some deliveries
// are lost, and the others are applied twice, as after a crash.
func TestChangedLines(t *testing.T) {
	const size, pages = 16 << 20, 16 << 20 / PageSize
	g, random := newGuest(t, size), seedtest.NewRand()
	c := g.newCopier(t, nil)
	replica, err := CreateImage(filepath.Join(t.TempDir(), "replica"), size)
	if err != nil {
		t.Fatal(err)
	}
	defer replica.Close()
	var patched uint64
	got := make([]byte, size)
	for round := range 40 {
		for range 600 {
			page := g.page(random.IntN(300) + random.IntN(2)*pages/2) // pairs of pages share a slot
			switch random.IntN(20) {
			case 0:
				clear(page)
			case 1:
				for i := range page {
					page[i]++
				}
			default:
				for range 1 + random.IntN(8) {
					page[random.IntN(PageSize)]++
				}
			}
		}
		catchUp(t, c)
		chunks, sum := encode(t, c, EncodeOptions{ChangedLines: round%13 != 12, Compress: round%2 == 0})
		if random.IntN(5) == 0 {
			c.MarkForRecopy(c.Buffer().Pages())
			c.Buffer().Reset()
			continue
		}
		c.Buffer().Reset()
		apply(t, chunks[:random.IntN(len(chunks))], replica, pages)
		apply(t, chunks, replica, pages)
		if _, err := replica.ReadAt(got, 0); err != nil || !bytes.Equal(got, g.ram) {
			t.Fatalf("round %d: the replica differs from the guest (%v)", round, err)
		}
		if patched += sum.Patched; c.Buffer().CachedBytes() > 300*PageSize {
			t.Fatalf("the cache has %d bytes for 300 slots", c.Buffer().CachedBytes())
		}
	}
	if patched == 0 {
		t.Error("no page was sent as its changed lines")
	}
}

func TestOneChangedByteCostsOneLine(t *testing.T) {
	g := newGuest(t, 1<<20)
	c := g.newCopier(t, nil)
	for _, want := range []uint64{PageSize, lineSize, lineSize} {
		g.page(7)[1000]++
		catchUp(t, c)
		if _, sum := encode(t, c, EncodeOptions{ChangedLines: true}); sum.Bytes != chunkHeaderSize+runSize+want {
			t.Errorf("%d bytes are sent, want a payload of %d", sum.Bytes, want)
		}
		c.Buffer().Reset()
	}
}
