package drive

import (
	"io"
	"math/rand/v2"
	"slices"
)

const (
	blockSize = 4096
	cacheSize = 64 << 20
)

type medium interface {
	io.ReaderAt
	io.WriterAt
}

// cache is a volatile write cache. It writes through to the medium and keeps what each write has
// replaced, so that reads and flushes cost nothing and only a power cut has work to do.
type cache struct {
	medium   medium
	writes   []extent // since the last flush, oldest first
	replaced []byte   // the former content of those extents, concatenated
}

type extent struct{ offset, length int64 }

func (c *cache) write(data []byte, offset int64) error {
	if len(c.replaced)+len(data) > cacheSize {
		c.flush()
	}
	used := len(c.replaced)
	replaced := slices.Grow(c.replaced, len(data))[:used+len(data)]
	if _, err := c.medium.ReadAt(replaced[used:], offset); err != nil {
		return err
	}
	c.writes, c.replaced = append(c.writes, extent{offset, int64(len(data))}), replaced
	_, err := c.medium.WriteAt(data, offset)
	return err
}

func (c *cache) flush() { c.writes, c.replaced = c.writes[:0], c.replaced[:0] }

// lose leaves each block with any of the contents that it has had since the last flush. The seed
// also chooses the share of the writes that survive, from none to three quarters.
func (c *cache) lose(seed uint64) error {
	random := rand.New(rand.NewPCG(seed, 0))
	survival := float64(seed%4) / 4
	settled := map[int64]bool{}
	for _, w := range slices.Backward(c.writes) {
		former := c.replaced[int64(len(c.replaced))-w.length:]
		c.replaced = c.replaced[:len(c.replaced)-len(former)]
		for offset := w.offset; len(former) > 0; {
			block, n := offset/blockSize, min(blockSize-offset%blockSize, int64(len(former)))
			if settled[block] = settled[block] || random.Float64() < survival; !settled[block] {
				if _, err := c.medium.WriteAt(former[:n], offset); err != nil {
					return err
				}
			}
			offset, former = offset+n, former[n:]
		}
	}
	c.flush()
	return nil
}
