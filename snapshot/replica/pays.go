package replica

import "time"

const (
	// sampleBytes is the number of page bytes in one throughput sample. A smaller checkpoint counts
	// as a sample if it has at least minSampleBytes.
	paysWindow = 4 << 20
	paysLeast  = 1 << 20
	// fastLinkRate, in bytes per second, is faster than any encoder. Compression is never probed on
	// a link that reaches this rate without compression.
	paysMost = 1 << 30
	// slowLinkRate is the link rate, in bytes per second, that zstd can saturate.
	paysSlow = 40 << 20
	// bufferedSamples is how many samples at the start of a checkpoint may fit in the connection's
	// buffers. Such samples make a new link look fast.
	paysBuffered = 2
	// probeSamples is how many samples a probe of the other mode lasts. Between minProbeGap and
	// maxProbeGap samples pass between two probes.
	paysTrial   = 4
	paysAgain   = 2   // samples until the next probe after an inconclusive probe
	paysClear   = 1.2 // a probe ends early if its mode is this many times slower
	paysSoonest = 4
	paysLatest  = 256
)

// compressionTuner decides whether to compress pages. It measures page throughput with and without
// compression, which accounts for the link, the encoder, the data and the host's load, and
// occasionally probes the mode that is not in use. Compression takes CPU time from the guests, so
// it must gain 25 % to be turned on and 10 % to stay on.
type pays struct {
	on      bool
	cost    [2]float64 // seconds per byte without and with compression; 0 if unknown
	plain   float64    // last known cost without compression
	trying  int        // samples left in the current probe; 0 if not probing
	since   int        // samples since the last probe
	wait    int        // samples between two probes
	bytes   int64      // page bytes in the current sample
	as      int64      // bytes actually sent for those pages
	began   time.Time
	windows int     // samples completed in this checkpoint
	vague   [2]bool // the cost may reflect only the connection's buffers
}

// begin records the time of a checkpoint's first frame.
func (p *pays) begin(now time.Time) { p.bytes, p.as, p.began, p.windows = 0, 0, now, 0 }

// startCompressed turns compression on if nothing has been measured yet. Compressing on a fast link
// wastes less time than not compressing on a slow link.
func (p *pays) hope() { p.on = p.on || p.cost == [2]float64{} }

// shouldCompress reports whether to compress the next chunk.
func (p *pays) compress() bool { return p.on != (p.trying > 0) }

// isLinkSlow reports whether the link is known to be slow enough for stronger compression.
func (p *pays) slow() bool { return p.plain > 1.0/paysSlow }

// excludeIdle removes waiting time from the current sample.
func (p *pays) idle(d time.Duration) { p.began = p.began.Add(d) }

// addChunk records a chunk that holds the given bytes of pages and took wireBytes to send.
func (p *pays) sent(bytes, as int, now time.Time) {
	p.as += int64(as)
	if p.bytes += int64(bytes); p.bytes >= paysWindow {
		p.measured(now)
	}
}

// end records the time of the acknowledgement. A small checkpoint fits in the connection's buffers,
// so only the acknowledgement shows its real speed.
func (p *pays) end(now time.Time) {
	if p.windows == 0 && p.bytes >= paysLeast {
		p.measured(now)
	}
}

func (p *pays) measured(now time.Time) {
	took := max(now.Sub(p.began), time.Microsecond)
	way := 0
	if p.compress() {
		way = 1
	}
	if way == 1 && p.as > p.bytes/8*7 {
		p.mute(now)
		return
	}
	// Average times rather than speeds, because data that only enters a buffer appears almost
	// infinitely fast.
	cost := took.Seconds() / float64(p.bytes)
	known := p.cost[way]
	if known > 0 && !p.vague[way] {
		cost = known*0.7 + cost*0.3
	}
	p.vague[way] = p.windows < paysBuffered && (known == 0 || p.vague[way])
	if p.cost[way] = cost; way == 0 {
		p.plain = cost
	}
	p.next(now)
	p.decide()
}

func (p *pays) next(now time.Time) {
	p.bytes, p.as, p.began = 0, 0, now
	p.windows++
}

// skipIncompressible discards a sample of incompressible pages. Such pages come in runs and the
// encoder barely works on them, so the sample says nothing about other pages. Any probe ends, and
// another is scheduled soon.
func (p *pays) mute(now time.Time) {
	p.next(now)
	if p.trying > 0 {
		p.trying, p.since = 0, p.wait-paysAgain
	}
}

// rate returns the throughput of the current mode in page bytes per second. It falls back to the
// other mode, and returns 0 if neither has been measured.
func (p *pays) rate() int64 {
	cost := p.cost[other(!p.on)]
	if cost == 0 {
		cost = p.cost[other(p.on)]
	}
	if cost == 0 {
		return 0
	}
	return int64(1 / cost)
}

// decide ends or starts a probe.
func (p *pays) decide() {
	if p.trying > 0 {
		p.trying--
		if tried, used := p.cost[other(p.on)], p.cost[other(!p.on)]; p.trying > 0 && tried < paysClear*used {
			return
		}
		p.trying = 0
		gain := 1.25
		if p.on {
			gain = 1.1
		}
		if on := p.cost[1]*gain < p.cost[0]; on != p.on {
			p.on, p.wait = on, paysSoonest
		} else {
			p.wait = min(2*p.wait, paysLatest)
		}
		p.since = 0
		return
	}
	p.wait = max(p.wait, paysSoonest)
	if p.since++; p.since >= p.wait && (p.on || p.cost[0] > 1.0/paysMost) {
		p.trying = paysTrial
		p.cost[other(p.on)] = 0 // the old measurement may be stale
	}
}

// otherMode returns the index in cost of the mode opposite to on.
func other(on bool) int {
	if on {
		return 0
	}
	return 1
}
