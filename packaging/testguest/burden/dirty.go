package main

import (
	"encoding/binary"
	"math/rand/v2"
	"time"

	"vmctl/packaging/testguest/work"
)

// dirtier rewrites memory pages with a large stride, so that no page is written again for a long
// time.
type dirtier struct {
	memory  []byte
	configs chan dirtyConfig
}

// dirtyConfig sets the rate and pattern of memory writes.
type dirtyConfig struct {
	rate      int // bytes per second
	runLength int // contiguous pages per run
}

// dirty sets the rate and pattern at which memory is dirtied from now on. memory is the size in
// bytes of the buffer to dirty. Only the first call uses it, to allocate and fill the buffer.
func (b *generator) dirty(memory int, o dirtyConfig) error {
	if b.writer == nil {
		b.writer = &dirtier{memory: work.PageAlignedBuffer(max(memory, work.PageSize) / work.PageSize * work.PageSize), configs: make(chan dirtyConfig)}
		for at := 0; at < len(b.writer.memory); at += work.PageSize {
			b.writer.fillPage(at)
		}
		go b.writer.run()
	}
	o.runLength = max(o.runLength, 1)
	b.writer.configs <- o
	return nil
}

// fillPage fills a page with data that compresses to about half, like typical data: every other
// 64-bit word is random.
func (d *dirtier) fillPage(at int) {
	seed := rand.Uint64()
	for i := at; i < at+work.PageSize; i += 16 {
		seed = seed*6364136223846793005 + 1442695040888963407
		binary.LittleEndian.PutUint64(d.memory[i:], seed)
	}
}

// run wakes every 5 ms and writes the pages that are due. After a pause it catches up on at most
// 0.1 s of writes.
func (d *dirtier) run() {
	ticker := time.NewTicker(5 * time.Millisecond)
	config, area, written, due, last := dirtyConfig{runLength: 1}, 0, 0, 0.0, time.Now()
	for {
		select {
		case config = <-d.configs:
			due, written = 0, 0
		case at := <-ticker.C:
			due += float64(config.rate) * min(at.Sub(last).Seconds(), 0.1)
			last = at
		}
		for ; due >= work.PageSize; due -= work.PageSize {
			d.fillPage((area + written*work.PageSize) % len(d.memory))
			if written++; written == config.runLength {
				area, written = (area+7919*config.runLength*work.PageSize)%len(d.memory), 0
			}
		}
	}
}
