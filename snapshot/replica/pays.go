package replica

import "time"

const (
	// paysWindow is how many bytes of pages one measurement goes over; a
	// checkpoint with less counts as one if it has paysLeast.
	paysWindow = 4 << 20
	paysLeast  = 1 << 20
	// paysMost is what no encoder reaches, in bytes a second: nothing is tried
	// on a link that passes that much without one.
	paysMost = 1 << 30
	// paysSlow is a link that zstd keeps busy, in bytes a second.
	paysSlow = 40 << 20
	// paysBuffered is how many measurements of a checkpoint the buffers of a connection
	// may take: nothing else is known of a new link, and they say that it is fast.
	paysBuffered = 2
	// paysTrial is for how many measurements the other way is tried, and
	// between paysSoonest and paysLatest of them pass between two trials.
	paysTrial   = 4
	paysAgain   = 2   // measurements after one that said nothing
	paysClear   = 1.2 // times as slow, after which a trial ends at once
	paysSoonest = 4
	paysLatest  = 256
)

// pays decides whether compressing pays: it measures how many bytes of pages
// get through in a second with and without, which has the link, the encoder,
// the pages and the load of the host in it, and tries the other way now and
// then. Compressing costs the guests processor time: it must gain a quarter to
// begin, and a tenth to go on.
type pays struct {
	on      bool
	cost    [2]float64 // seconds a byte without and with; 0: not known
	plain   float64    // the last cost without that was known
	trying  int        // measurements left of the trial, 0: none
	since   int        // measurements since the last trial
	wait    int        // measurements between trials
	bytes   int64      // of the measurement under way
	as      int64      // bytes sent for them
	began   time.Time
	windows int     // measured in this checkpoint
	vague   [2]bool // the cost is of what may have vanished in the buffers of a connection
}

// begin is the time of a checkpoint's first frame.
func (p *pays) begin(now time.Time) { p.bytes, p.as, p.began, p.windows = 0, 0, now, 0 }

// hope begins with compression where nothing is known yet: on a fast link a wrong guess costs less
// time than the other one does on a slow link.
func (p *pays) hope() { p.on = p.on || p.cost == [2]float64{} }

// compress tells whether the next chunk is to be compressed.
func (p *pays) compress() bool { return p.on != (p.trying > 0) }

// slow tells whether the link is known to leave time for thorough compression.
func (p *pays) slow() bool { return p.plain > 1.0/paysSlow }

// idle takes out time in which the stream had to wait for others.
func (p *pays) idle(d time.Duration) { p.began = p.began.Add(d) }

// sent counts a chunk with that many bytes of pages, as which so many were sent.
func (p *pays) sent(bytes, as int, now time.Time) {
	p.as += int64(as)
	if p.bytes += int64(bytes); p.bytes >= paysWindow {
		p.measured(now)
	}
}

// end is the time of the acknowledgement. Small checkpoints vanish in the
// buffers of a connection: only this tells how fast they went.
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
	// Times are averaged, not speeds: what vanishes in a buffer is fast beyond
	// measure.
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

// mute is a measurement of pages that do not compress, which says nothing of those that do:
// of memory they come in rows. The encoder hardly tries then. So the trial ends, and another
// one comes soon.
func (p *pays) mute(now time.Time) {
	p.next(now)
	if p.trying > 0 {
		p.trying, p.since = 0, p.wait-paysAgain
	}
}

// rate is how many bytes of pages get through in a second the way that is in use, the
// other one if that is all that is known; 0: neither is.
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

// decide ends a trial, or begins one.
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
		p.cost[other(p.on)] = 0 // what was true then may not be now
	}
}

// other is the index of the way that is not in use.
func other(on bool) int {
	if on {
		return 0
	}
	return 1
}
