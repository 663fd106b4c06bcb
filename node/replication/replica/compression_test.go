package replica

import (
	"testing"
	"time"
)

// wireModel simulates a link rate, an encoder rate and a compression ratio.
type wireModel struct {
	link, encoder, ratio float64
	buffer               float64 // bytes that the connection buffers instantly at the start of a checkpoint
}

const modelChunk = 256 << 10

// send simulates a checkpoint and returns the number of compressed chunks. Like the real encoder,
// it tries only one chunk in eight while the data is incompressible.
func (m wireModel) send(p *compressionTuner, at time.Time, bytes int) (end time.Time, compressed int) {
	p.begin(at)
	buffered, skip := m.buffer, 0
	for ; bytes > 0; bytes -= modelChunk {
		stored, took := float64(modelChunk), 0.0
		if p.shouldCompress() && skip > 0 {
			skip--
		} else if p.shouldCompress() {
			compressed++
			stored, took = stored*m.ratio, stored/m.encoder
			if m.ratio > 7./8 {
				stored, skip = modelChunk, 7
			}
		}
		wireBytes := int(stored)
		if free := min(stored, buffered); free > 0 {
			buffered, stored = buffered-free, stored-free
		}
		at = at.Add(time.Duration((took + stored/m.link) * float64(time.Second)))
		p.addChunk(modelChunk, wireBytes, at)
	}
	at = at.Add(time.Duration((m.buffer - buffered) / m.link * float64(time.Second)))
	p.end(at)
	return at, compressed
}

func TestCompressionIsUsedOnlyIfFaster(t *testing.T) {
	const encoder, ratio = 400e6, 0.4
	for _, test := range []struct {
		name string
		wire wireModel
		want bool
	}{
		{"1 Gbit/s", wireModel{117e6, encoder, ratio, 0}, true},
		{"1 Gbit/s, big buffers", wireModel{117e6, encoder, ratio, 4 << 20}, true},
		{"100 Mbit/s", wireModel{11.7e6, encoder, ratio, 1 << 20}, true},
		{"10 Gbit/s", wireModel{1.17e9, encoder, ratio, 0}, false},
		{"5 Gbit/s", wireModel{600e6, encoder, ratio, 4 << 20}, false},
		{"1 Gbit/s, nothing to gain", wireModel{117e6, encoder, 0.95, 0}, false},
		{"1 Gbit/s, a slow host", wireModel{117e6, 60e6, ratio, 0}, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			var p compressionTuner
			at := time.Unix(0, 0)
			chunks := 0
			for range 100 {
				var n int
				at, n = test.wire.send(&p, at, 20<<20)
				chunks += n
			}
			if p.on != test.want {
				t.Errorf("compression on: %v, seconds per byte uncompressed %g, compressed %g", p.on, p.cost[0], p.cost[1])
			}
			if share := float64(chunks) / 8000; test.want == (share < 0.8) || !test.want && share > 0.1 {
				t.Errorf("%.0f %% of the chunks were compressed", 100*share)
			}
		})
	}
}

func TestCompressionOfSmallCheckpoints(t *testing.T) {
	var p compressionTuner
	at := time.Unix(0, 0)
	slow := wireModel{1.2e6, 400e6, 0.4, 8 << 20} // each checkpoint fits in the buffer
	for range 30 {
		at, _ = slow.send(&p, at, 2<<20)
	}
	if !p.on {
		t.Errorf("compression is off on a slow link: cost uncompressed %g, compressed %g", p.cost[0], p.cost[1])
	}
}

func TestCompressionAdaptsToLinkSpeed(t *testing.T) {
	var p compressionTuner
	at := time.Unix(0, 0)
	for _, step := range []struct {
		link float64
		want bool
	}{{117e6, true}, {3e9, false}, {50e6, true}} {
		for range 400 {
			at, _ = wireModel{step.link, 400e6, 0.4, 0}.send(&p, at, 20<<20)
		}
		if p.on != step.want {
			t.Errorf("link of %.0f bytes/s: compression on: %v", step.link, p.on)
		}
	}
}

// TestUselessProbeIsShort checks that a guest's first image is barely compressed on a fast link.
func TestUselessProbeIsShort(t *testing.T) {
	var p compressionTuner
	if _, n := (wireModel{600e6, 300e6, 0.5, 4 << 20}).send(&p, time.Unix(0, 0), 50<<20); n != sampleBytes/modelChunk {
		t.Errorf("%d chunks were compressed", n)
	}
}

// TestCompressionAfterIncompressiblePages checks that compression starts promptly on a slow link
// even if the first probes met incompressible pages.
func TestCompressionAfterIncompressiblePages(t *testing.T) {
	var p compressionTuner
	slow := wireModel{117e6, 400e6, 1, 6 << 20}
	at, _ := slow.send(&p, time.Unix(0, 0), 64<<20)
	if slow.ratio = 0.5; p.on {
		t.Error("compression is on for incompressible pages")
	}
	if _, n := slow.send(&p, at, 100<<20); n < 250 {
		t.Errorf("%d of 400 chunks were compressed", n)
	}
}

// TestFirstImageBeginsCompressed checks that nearly all of the first image is compressed on a slow
// link, and little of it on a fast link.
func TestFirstImageBeginsCompressed(t *testing.T) {
	for link, want := range map[float64]bool{117e6: true, 1.17e9: false} {
		var p compressionTuner
		p.startCompressed()
		_, n := wireModel{link, 400e6, 0.5, 4 << 20}.send(&p, time.Unix(0, 0), 200<<20)
		if want && n < 720 || !want && n > 200 {
			t.Errorf("link of %.0f bytes/s: %d of 800 chunks were compressed", link, n)
		}
	}
}
