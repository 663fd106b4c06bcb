package replica

import "time"

const (
	// sampleBytes is the number of page bytes in one throughput sample. A smaller checkpoint counts
	// as a sample if it has at least minSampleBytes.
	sampleBytes    = 4 << 20
	minSampleBytes = 1 << 20
	// fastLinkRate, in bytes per second, is faster than any encoder. Compression is never tried on
	// a link that reaches this rate without compression.
	fastLinkRate = 1 << 30
	// slowLinkRate is the link rate, in bytes per second, that zstd can saturate.
	slowLinkRate = 40 << 20
	// bufferedSamples is how many samples at the start of a checkpoint may fit in the connection's
	// buffers. Such samples make a new link look fast.
	bufferedSamples = 2
	// probeSamples is the length of a probe, in throughput samples. A probe briefly turns
	// compression on if it is off, or off if it is on, to measure that mode. Between minProbeGap
	// and maxProbeGap samples pass between two probes.
	probeSamples    = 4
	probeRetryGap   = 2   // samples until the next probe after an inconclusive probe
	probeAbortRatio = 1.2 // a probe ends early if its mode is this many times slower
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

// skipIncompressible discards a sample of incompressible pages. Such pages come in runs and the
// encoder barely works on them, so the sample says nothing about other pages. Any probe ends, and
// another is scheduled soon.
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

// otherMode returns the index in cost of the mode opposite to on.
func otherMode(on bool) int {
	if on {
		return 0
	}
	return 1
}
