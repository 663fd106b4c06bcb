package replica

import "time"

const (
	// sampleBytes is how many bytes of guest pages are sent for one throughput measurement (a
	// sample). A smaller checkpoint counts as a sample if it has at least minSampleBytes.
	sampleBytes    = 4 << 20
	minSampleBytes = 1 << 20
	// fastLinkRate, in bytes per second, is faster than any encoder. Compression is never tried on
	// a link that reaches this rate without compression.
	fastLinkRate = 1 << 30
	// slowLinkRate is the link rate, in bytes per second, below which pages are compressed with
	// zstd rather than the faster S2. zstd can keep such a link busy.
	slowLinkRate = 40 << 20
	// bufferedSamples is how many throughput samples at the start of a checkpoint are unreliable.
	// Their data may only have filled the socket buffers, which makes the link look fast.
	bufferedSamples = 2
	// probeSamples is the length of a probe, in throughput samples. A probe briefly turns
	// compression on if it is off, or off if it is on, to measure that mode. Between minProbeGap
	// and maxProbeGap samples pass between two probes.
	probeSamples    = 4
	probeRetryGap   = 2   // samples to wait before repeating an inconclusive compression trial
	probeAbortRatio = 1.2 // a trial ends early if the tried mode is this many times slower
	minProbeGap     = 4
	maxProbeGap     = 256
)

// compressionTuner decides whether to compress pages. It measures page throughput with and without
// compression, which accounts for the link, the encoder, the data and the host's load, and
// occasionally probes the mode that is not in use. Compression takes CPU time from the guests, so
// it must gain 25 % to be turned on and 10 % to stay on.
type compressionTuner struct {
	on         bool
	cost       [2]float64 // seconds per byte without and with compression; 0 if unknown
	plainCost  float64    // last known cost without compression
	probeLeft  int        // samples left in the current probe; 0 if not probing
	sinceProbe int        // samples since the last probe
	probeGap   int        // samples between two probes
	bytes      int64      // page bytes in the current sample
	wireBytes  int64      // bytes actually sent for those pages
	began      time.Time
	samples    int     // samples completed in this checkpoint
	unreliable [2]bool // the entry in cost may have measured only the connection's buffers, not the link
}

// begin records the time of a checkpoint's first frame.
func (p *compressionTuner) begin(now time.Time) {
	p.bytes, p.wireBytes, p.began, p.samples = 0, 0, now, 0
}

// startCompressed turns compression on if nothing has been measured yet. Compressing on a fast link
// wastes less time than not compressing on a slow link.
func (p *compressionTuner) startCompressed() { p.on = p.on || p.cost == [2]float64{} }

// shouldCompress reports whether to compress the next chunk.
func (p *compressionTuner) shouldCompress() bool { return p.on != (p.probeLeft > 0) }

// isLinkSlow reports whether the link is known to be slow enough for stronger compression.
func (p *compressionTuner) isLinkSlow() bool { return p.plainCost > 1.0/slowLinkRate }

// excludeIdle removes waiting time from the current sample.
func (p *compressionTuner) excludeIdle(d time.Duration) { p.began = p.began.Add(d) }

// addChunk records a chunk that holds the given bytes of pages and took wireBytes to send.
func (p *compressionTuner) addChunk(bytes, wireBytes int, now time.Time) {
	p.wireBytes += int64(wireBytes)
	if p.bytes += int64(bytes); p.bytes >= sampleBytes {
		p.finishSample(now)
	}
}

// end records the time of the acknowledgement. A small checkpoint fits in the connection's buffers,
// so only the acknowledgement shows its real speed.
func (p *compressionTuner) end(now time.Time) {
	if p.samples == 0 && p.bytes >= minSampleBytes {
		p.finishSample(now)
	}
}

func (p *compressionTuner) finishSample(now time.Time) {
	took := max(now.Sub(p.began), time.Microsecond)
	mode := 0
	if p.shouldCompress() {
		mode = 1
	}
	if mode == 1 && p.wireBytes > p.bytes/8*7 {
		p.skipIncompressible(now)
		return
	}
	// Average times rather than speeds, because data that only enters a buffer appears almost
	// infinitely fast.
	cost := took.Seconds() / float64(p.bytes)
	previous := p.cost[mode]
	if previous > 0 && !p.unreliable[mode] {
		cost = previous*0.7 + cost*0.3
	}
	p.unreliable[mode] = p.samples < bufferedSamples && (previous == 0 || p.unreliable[mode])
	if p.cost[mode] = cost; mode == 0 {
		p.plainCost = cost
	}
	p.startSample(now)
	p.decide()
}

func (p *compressionTuner) startSample(now time.Time) {
	p.bytes, p.wireBytes, p.began = 0, 0, now
	p.samples++
}

// skipIncompressible discards a throughput sample whose pages did not compress, because it says
// nothing about the benefit of compression for other pages. A running trial of the other
// compression mode ends, and is repeated soon.
func (p *compressionTuner) skipIncompressible(now time.Time) {
	p.startSample(now)
	if p.probeLeft > 0 {
		p.probeLeft, p.sinceProbe = 0, p.probeGap-probeRetryGap
	}
}

// rate returns the throughput of the current mode in page bytes per second. It falls back to the
// other mode, and returns 0 if neither has been measured.
func (p *compressionTuner) rate() int64 {
	cost := p.cost[otherMode(!p.on)]
	if cost == 0 {
		cost = p.cost[otherMode(p.on)]
	}
	if cost == 0 {
		return 0
	}
	return int64(1 / cost)
}

// decide ends a trial of the other compression mode and picks the better mode, or starts a trial if
// one is due.
func (p *compressionTuner) decide() {
	if p.probeLeft > 0 {
		p.probeLeft--
		if tried, used := p.cost[otherMode(p.on)], p.cost[otherMode(!p.on)]; p.probeLeft > 0 && tried < probeAbortRatio*used {
			return
		}
		p.probeLeft = 0
		gain := 1.25
		if p.on {
			gain = 1.1
		}
		if on := p.cost[1]*gain < p.cost[0]; on != p.on {
			p.on, p.probeGap = on, minProbeGap
		} else {
			p.probeGap = min(2*p.probeGap, maxProbeGap)
		}
		p.sinceProbe = 0
		return
	}
	p.probeGap = max(p.probeGap, minProbeGap)
	if p.sinceProbe++; p.sinceProbe >= p.probeGap && (p.on || p.cost[0] > 1.0/fastLinkRate) {
		p.probeLeft = probeSamples
		p.cost[otherMode(p.on)] = 0 // the old measurement may be stale
	}
}

// otherMode returns the index in compressionTuner.cost of the mode not selected by on: 0
// (uncompressed) if on is true, and 1 (compressed) otherwise.
func otherMode(on bool) int {
	if on {
		return 0
	}
	return 1
}
