package network

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"
)

var testConn4 = connInfo{
	flow:    flow{guest: netip.MustParseAddrPort("10.0.0.1:5432"), client: netip.MustParseAddrPort("10.0.0.2:40000")},
	macPair: macPair{mac{2, 1}, mac{2, 2}},
}

// testSegment returns a segment of testConn4.
func testSegment(fromGuest bool, flags uint8, seq, ack, length uint32) segment {
	return segment{flow: testConn4.flow, macPair: testConn4.macPair, fromGuest: fromGuest, flags: flags, seq: seq, ack: ack, length: length}
}

func guestSegment(seq, ack, length uint32) segment {
	return testSegment(true, flagACK, seq, ack, length)
}
func clientSegment(seq, ack, length uint32) segment {
	return testSegment(false, flagACK, seq, ack, length)
}

func TestBreakDetectorVerdicts(t *testing.T) {
	const g, c = 1 << 30, 5000 // sequence numbers of guest and client
	for name, test := range map[string]struct {
		unlisted bool
		held     bool
		course   []segment
		late     time.Duration // extra delay before the last segment
		want     connVerdict
	}{
		"nobody spoke since": {
			course: []segment{guestSegment(g, c, 0), clientSegment(c, g, 0)}, want: connIntact,
		},
		"the client waits for the guest's data, which is sent again": {
			course: []segment{guestSegment(g, c, 0), clientSegment(c, g-100, 0)}, want: connIntact,
		},
		"the client has seen more": {
			course: []segment{guestSegment(g, c, 0), clientSegment(c, g+100, 0)}, want: connBroken,
		},
		"it has seen more, and spoke first": {
			course: []segment{clientSegment(c, g+100, 10), guestSegment(g, c, 0)}, want: connBroken,
		},
		"the same, and nobody knew of it": {
			unlisted: true, course: []segment{clientSegment(c, g+100, 10), guestSegment(g, c, 0)}, want: connBroken,
		},
		"numbers begin anew": {
			course: []segment{guestSegment(0xffffff00, 0xffffff00, 0), clientSegment(0xffffff00, 10, 0)}, want: connBroken,
		},
		"one byte more, or a keepalive of the guest": {
			course: []segment{guestSegment(g-1, c, 0), clientSegment(c, g, 0)}, want: connUndecided,
		},
		"it was a keepalive": {
			course: []segment{guestSegment(g-1, c, 0), clientSegment(c, g, 0), guestSegment(g, c, 0), clientSegment(c, g, 0)}, want: connIntact,
		},
		"it was one byte more": {
			course: []segment{guestSegment(g-1, c, 0), clientSegment(c, g, 0), guestSegment(g-1, c, 0)}, want: connBroken,
		},
		"old data do not say what was sent": {
			course: []segment{guestSegment(g-500, c, 100), clientSegment(c, g, 0), guestSegment(g, c, 0), clientSegment(c, g, 0)}, want: connIntact,
		},
		"the client's request is forgotten": {
			course: []segment{guestSegment(g, c, 0), clientSegment(c+20, g, 0), clientSegment(c+20, g, 0)},
			late:   gapTimeout + nudgeInterval, want: connBroken,
		},
		"it was not told that the guest had it": {
			held: true, course: []segment{guestSegment(g, c, 0), clientSegment(c+20, g, 0), clientSegment(c+20, g, 0)},
			late: detectionPeriod, want: connUndecided,
		},
		"so it comes again, late": {
			held: true, course: []segment{guestSegment(g, c, 0), clientSegment(c+20, g, 0), clientSegment(c, g, 20)},
			late: 5 * gapTimeout, want: connIntact,
		},
		"it has seen more than was let out": {
			held: true, course: []segment{guestSegment(g, c, 0), clientSegment(c, g+100, 0)}, want: connBroken,
		},
		"it was lost, and comes again": {
			course: []segment{guestSegment(g, c, 0), clientSegment(c+20, g, 0), clientSegment(c, g, 20)},
			late:   gapTimeout - nudgeInterval, want: connIntact,
		},
		"a part of it comes first": {
			course: []segment{guestSegment(g, c, 0), clientSegment(c+20, g, 20), clientSegment(c, g, 20)}, want: connIntact,
		},
		"the guest gets it elsewhere": {
			course: []segment{guestSegment(g, c, 0), clientSegment(c+20, g, 0), guestSegment(g, c+20, 0), clientSegment(c+20, g, 0)},
			late:   gapTimeout + nudgeInterval, want: connIntact,
		},
		"the client has closed": {
			course: []segment{guestSegment(g, c, 0), testSegment(false, flagRST, c, 0, 0)}, want: connIntact,
		},
		"the ports are used anew": {
			course: []segment{testSegment(false, flagSYN, 1, 0, 0), clientSegment(c, g+100, 0), guestSegment(g, c, 0)}, want: connIntact,
		},
		"it has seen gigabytes more": {
			course: []segment{guestSegment(g, c, 0), clientSegment(c, g+5<<29, 0)}, want: connBroken,
		},
		"it has a full window to come": {
			course: []segment{guestSegment(g, c, 0), clientSegment(c, g-1<<29, 0)}, want: connIntact,
		},
	} {
		t.Run(name, func(t *testing.T) {
			now, j := time.Unix(0, 0), newBreakDetector([]connInfo{testConn4}, test.held)
			if test.unlisted {
				j = newBreakDetector(nil, test.held)
			}
			j.tick(now)
			for i, s := range test.course {
				wait := 10 * time.Millisecond
				if i == len(test.course)-1 {
					wait += test.late
				}
				for end := now.Add(wait); now.Before(end); now = now.Add(10 * time.Millisecond) {
					j.tick(now)
				}
				j.observe(now, s)
			}
			if got := j.conns[testConn4.flow].verdict; got != test.want || j.resets != map[connVerdict]int{connBroken: 1}[got] {
				t.Errorf("the verdict is %d, and %d connections were reset", got, j.resets)
			}
		})
	}
}

// Both ends of a broken connection get resets with acceptable sequence numbers for as long as they
// keep sending.
func TestBrokenConnectionIsResetAtBothEnds(t *testing.T) {
	j := newBreakDetector([]connInfo{testConn4}, false)
	now := time.Unix(0, 0)
	j.tick(now)
	j.observe(now, guestSegment(1000, 5000, 0))
	sent := j.observe(now, clientSegment(5010, 1100, 0))
	sent = append(sent, j.observe(now, clientSegment(5010, 1200, 0))...)
	sent = append(sent, j.observe(now, guestSegment(1000, 5000, 0))...)
	var got []segment
	for _, f := range sent {
		s, ok := parseSegment(f.data, len(f.data), !f.toGuest)
		if !ok || s.flow != testConn4.flow || s.macPair != testConn4.macPair {
			t.Fatalf("segment %+v does not belong to the connection", s)
		}
		s.window = 0
		got = append(got, s)
	}
	want := []segment{
		testSegment(false, flagRST|flagACK, 5000, 1000, 0), testSegment(true, flagRST, 1100, 0, 0), testSegment(false, flagACK, 5000, 1100, 0),
		testSegment(true, flagRST, 1200, 0, 0), testSegment(false, flagRST, 5000, 0, 0),
	}
	if !slices.Equal(got, want) {
		t.Errorf("sent\n%+v\nwant\n%+v", got, want)
	}
	if again := j.observe(now, testSegment(true, flagRST, 1200, 0, 0)); len(again) > 0 {
		t.Errorf("a reset is answered by %v", again)
	}
}

// An intact connection is never reset, whichever segments are lost, duplicated or reordered, unless
// everything is lost for gapTimeout. Guest and client are simulated TCP endpoints.
func TestIntactConnectionsAreNotReset(t *testing.T) {
	for seed := range uint64(2000) {
		r := rand.New(rand.NewPCG(seed, 1))
		if !simulateIntactConn(r) {
			t.Fatalf("seed %d: an intact connection was reset", seed)
		}
	}
}

// simEndpoint is one end of a simulated TCP connection.
type simEndpoint struct {
	unacked, next, expected uint32 // SND.UNA, SND.NXT, RCV.NXT
	at                      time.Time
}

// simConn simulates a TCP connection with a breakDetector at the guest's NIC. The detector
// therefore sees the guest's segments even if they are lost, but not the client's lost segments.
type simConn struct {
	r        *rand.Rand
	now      time.Time
	detector *breakDetector
	ends     map[bool]*simEndpoint // the key true is the guest's end, and false the client's
	inFlight []inFlightSegment
	loss     float64
	reset    bool
}

type inFlightSegment struct {
	at time.Time
	segment
}

func simulateIntactConn(r *rand.Rand) bool {
	g, c := r.Uint32(), r.Uint32()
	p := &simConn{r: r, now: time.Unix(0, 0), detector: newBreakDetector([]connInfo{testConn4}, false), loss: r.Float64() / 10, ends: map[bool]*simEndpoint{
		true: {unacked: g, next: g + r.Uint32N(3)*100, expected: c}, false: {unacked: c, next: c + r.Uint32N(3)*100, expected: g},
	}}
	for range 400 {
		p.now = p.now.Add(10 * time.Millisecond)
		p.deliver(p.detector.tick(p.now))
		for _, fromGuest := range []bool{true, false} {
			e := p.ends[fromGuest]
			if r.IntN(20) == 0 { // send new data
				p.send(fromGuest, e.next, 100)
				e.next += 100
			}
			if e.unacked != e.next && p.now.Sub(e.at) > 200*time.Millisecond {
				e.at = p.now
				p.send(fromGuest, e.unacked, 100)
			}
		}
		inFlight := p.inFlight
		p.inFlight = nil
		for _, s := range inFlight {
			if s.at.After(p.now) {
				p.inFlight = append(p.inFlight, s)
				continue
			}
			if !s.fromGuest {
				p.deliver(p.detector.observe(p.now, s.segment))
			}
			p.arrive(s.segment)
		}
	}
	return !p.reset
}

func (p *simConn) send(fromGuest bool, seq, length uint32) {
	s := testSegment(fromGuest, flagACK, seq, p.ends[fromGuest].expected, length)
	if fromGuest {
		p.deliver(p.detector.observe(p.now, s))
	}
	if p.r.Float64() >= p.loss {
		p.inFlight = append(p.inFlight, inFlightSegment{p.now.Add(time.Duration(p.r.IntN(30)) * time.Millisecond), s})
	}
}

func (p *simConn) arrive(s segment) {
	e := p.ends[!s.fromGuest]
	if seqAfter(s.ack, e.unacked) && !seqAfter(s.ack, e.next) {
		e.unacked, e.at = s.ack, p.now
	}
	if s.length > 0 && !seqAfter(s.seq, e.expected) && seqAfter(s.end(), e.expected) {
		e.expected = s.end()
		p.send(!s.fromGuest, e.next, 0)
	} else if seqAfter(e.expected, s.seq) { // old segment: reply with an ACK
		p.send(!s.fromGuest, e.next, 0)
	}
}

// deliver passes the detector's frames to the endpoints.
func (p *simConn) deliver(frames []frame) {
	for _, f := range frames {
		s, ok := parseSegment(f.data, len(f.data), !f.toGuest)
		switch {
		case !ok: // the ICMP retransmission prompt
		case s.has(flagRST):
			p.reset = true
		case s.has(flagSYN):
			p.send(true, p.ends[true].next, 0)
		default:
			p.arrive(s)
		}
	}
}
