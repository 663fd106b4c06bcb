package network

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"
	"time"
)

var one = known{
	flow: flow{guest: netip.MustParseAddrPort("10.0.0.1:5432"), client: netip.MustParseAddrPort("10.0.0.2:40000")},
	link: link{mac{2, 1}, mac{2, 2}},
}

// testSegment returns a segment of testConn4.
func told(fromGuest bool, flags uint8, seq, ack, length uint32) segment {
	return segment{flow: one.flow, link: one.link, fromGuest: fromGuest, flags: flags, seq: seq, ack: ack, length: length}
}

func guest(seq, ack, length uint32) segment  { return told(true, flagACK, seq, ack, length) }
func client(seq, ack, length uint32) segment { return told(false, flagACK, seq, ack, length) }

func TestJudge(t *testing.T) {
	const g, c = 1 << 30, 5000 // sequence numbers of guest and client
	for name, test := range map[string]struct {
		unlisted bool
		held     bool
		course   []segment
		late     time.Duration // extra delay before the last segment
		want     connectionsVerdict
	}{
		"nobody spoke since": {course: []segment{guest(g, c, 0), client(c, g, 0)}, want: connectionsWhole},
		"the client waits for the guest's data, which is sent again": {course: []segment{guest(g, c, 0), client(c, g-100, 0)}, want: connectionsWhole},
		"the client has seen more":                                   {course: []segment{guest(g, c, 0), client(c, g+100, 0)}, want: broken},
		"it has seen more, and spoke first":                          {course: []segment{client(c, g+100, 10), guest(g, c, 0)}, want: broken},
		"the same, and nobody knew of it":                            {unlisted: true, course: []segment{client(c, g+100, 10), guest(g, c, 0)}, want: broken},
		"numbers begin anew":                                         {course: []segment{guest(0xffffff00, 0xffffff00, 0), client(0xffffff00, 10, 0)}, want: broken},
		"one byte more, or a keepalive of the guest":                 {course: []segment{guest(g-1, c, 0), client(c, g, 0)}, want: unknown},
		"it was a keepalive":                                         {course: []segment{guest(g-1, c, 0), client(c, g, 0), guest(g, c, 0), client(c, g, 0)}, want: connectionsWhole},
		"it was one byte more":                                       {course: []segment{guest(g-1, c, 0), client(c, g, 0), guest(g-1, c, 0)}, want: broken},
		"old data do not say what was sent":                          {course: []segment{guest(g-500, c, 100), client(c, g, 0), guest(g, c, 0), client(c, g, 0)}, want: connectionsWhole},
		"the client's request is forgotten":                          {course: []segment{guest(g, c, 0), client(c+20, g, 0), client(c+20, g, 0)}, late: patience + nudge, want: broken},
		"it was not told that the guest had it":                      {held: true, course: []segment{guest(g, c, 0), client(c+20, g, 0), client(c+20, g, 0)}, late: sits, want: unknown},
		"so it comes again, late":                                    {held: true, course: []segment{guest(g, c, 0), client(c+20, g, 0), client(c, g, 20)}, late: 5 * patience, want: connectionsWhole},
		"it has seen more than was let out":                          {held: true, course: []segment{guest(g, c, 0), client(c, g+100, 0)}, want: broken},
		"it was lost, and comes again":                               {course: []segment{guest(g, c, 0), client(c+20, g, 0), client(c, g, 20)}, late: patience - nudge, want: connectionsWhole},
		"a part of it comes first":                                   {course: []segment{guest(g, c, 0), client(c+20, g, 20), client(c, g, 20)}, want: connectionsWhole},
		"the guest gets it elsewhere":                                {course: []segment{guest(g, c, 0), client(c+20, g, 0), guest(g, c+20, 0), client(c+20, g, 0)}, late: patience + nudge, want: connectionsWhole},
		"the client has closed":                                      {course: []segment{guest(g, c, 0), told(false, flagRST, c, 0, 0)}, want: connectionsWhole},
		"the ports are used anew":                                    {course: []segment{told(false, flagSYN, 1, 0, 0), client(c, g+100, 0), guest(g, c, 0)}, want: connectionsWhole},
		"it has seen gigabytes more":                                 {course: []segment{guest(g, c, 0), client(c, g+5<<29, 0)}, want: broken},
		"it has a full window to come":                               {course: []segment{guest(g, c, 0), client(c, g-1<<29, 0)}, want: connectionsWhole},
	} {
		t.Run(name, func(t *testing.T) {
			now, j := time.Unix(0, 0), newJudge([]known{one})
			if test.unlisted {
				j = newJudge(nil)
			}
			j.held = test.held
			j.tick(now)
			for i, s := range test.course {
				wait := 10 * time.Millisecond
				if i == len(test.course)-1 {
					wait += test.late
				}
				for end := now.Add(wait); now.Before(end); now = now.Add(10 * time.Millisecond) {
					j.tick(now)
				}
				j.heard(now, s)
			}
			if got := j.suspects[one.flow].verdict; got != test.want || j.ended != map[connectionsVerdict]int{broken: 1}[got] {
				t.Errorf("the verdict is %d, and %d were ended", got, j.ended)
			}
		})
	}
}

// Both ends of a broken connection get resets with acceptable sequence numbers for as long as they
// keep sending.
func TestEnds(t *testing.T) {
	j := newJudge([]known{one})
	now := time.Unix(0, 0)
	j.tick(now)
	j.heard(now, guest(1000, 5000, 0))
	sent := j.heard(now, client(5010, 1100, 0))
	sent = append(sent, j.heard(now, client(5010, 1200, 0))...)
	sent = append(sent, j.heard(now, guest(1000, 5000, 0))...)
	var got []segment
	for _, f := range sent {
		s, ok := connectionsParse(f.data, len(f.data), !f.toGuest)
		if !ok || s.flow != one.flow || s.link != one.link {
			t.Fatalf("%+v is no segment of the connection", s)
		}
		got = append(got, s)
	}
	want := []segment{
		told(false, flagRST|flagACK, 5000, 1000, 0), told(true, flagRST, 1100, 0, 0), told(false, flagACK, 5000, 1100, 0),
		told(true, flagRST, 1200, 0, 0), told(false, flagRST, 5000, 0, 0),
	}
	if !slices.Equal(got, want) {
		t.Errorf("sent\n%+v\nwant\n%+v", got, want)
	}
	if again := j.heard(now, told(true, flagRST, 1200, 0, 0)); len(again) > 0 {
		t.Errorf("a reset is answered by %v", again)
	}
}

// An intact connection is never reset, whichever segments are lost, duplicated or reordered, unless
// everything is lost for gapTimeout. Guest and client are simulated TCP endpoints.
func TestWholeConnectionsGoOn(t *testing.T) {
	for seed := range uint64(2000) {
		r := rand.New(rand.NewPCG(seed, 1))
		if !playWhole(r) {
			t.Fatalf("with seed %d a connection was ended that could go on", seed)
		}
	}
}

// simEndpoint is one end of a simulated TCP connection.
type end struct {
	first, next, awaits uint32 // SND.UNA, SND.NXT, RCV.NXT
	at                  time.Time
}

// simConn simulates a connection with the detector at the guest's NIC. The guest's segments are
// lost after the detector sees them, and the client's before.
type play struct {
	r     *rand.Rand
	now   time.Time
	judge *judge
	ends  map[bool]*end // true is the guest
	way   []travelling
	loss  float64
	reset bool
}

type travelling struct {
	at time.Time
	segment
}

func playWhole(r *rand.Rand) bool {
	g, c := r.Uint32(), r.Uint32()
	p := &play{r: r, now: time.Unix(0, 0), judge: newJudge([]known{one}), loss: r.Float64() / 10, ends: map[bool]*end{
		true: {first: g, next: g + r.Uint32N(3)*100, awaits: c}, false: {first: c, next: c + r.Uint32N(3)*100, awaits: g},
	}}
	for range 400 {
		p.now = p.now.Add(10 * time.Millisecond)
		p.act(p.judge.tick(p.now))
		for _, fromGuest := range []bool{true, false} {
			e := p.ends[fromGuest]
			if r.IntN(20) == 0 { // send new data
				p.send(fromGuest, e.next, 100)
				e.next += 100
			}
			if e.first != e.next && p.now.Sub(e.at) > 200*time.Millisecond {
				e.at = p.now
				p.send(fromGuest, e.first, 100)
			}
		}
		way := p.way
		p.way = nil
		for _, s := range way {
			if s.at.After(p.now) {
				p.way = append(p.way, s)
				continue
			}
			if !s.fromGuest {
				p.act(p.judge.heard(p.now, s.segment))
			}
			p.arrive(s.segment)
		}
	}
	return !p.reset
}

func (p *play) send(fromGuest bool, seq, length uint32) {
	s := told(fromGuest, flagACK, seq, p.ends[fromGuest].awaits, length)
	if fromGuest {
		p.act(p.judge.heard(p.now, s))
	}
	if p.r.Float64() >= p.loss {
		p.way = append(p.way, travelling{p.now.Add(time.Duration(p.r.IntN(30)) * time.Millisecond), s})
	}
}

func (p *play) arrive(s segment) {
	e := p.ends[!s.fromGuest]
	if after(s.ack, e.first) && !after(s.ack, e.next) {
		e.first, e.at = s.ack, p.now
	}
	if s.length > 0 && !after(s.seq, e.awaits) && after(s.end(), e.awaits) {
		e.awaits = s.end()
		p.send(!s.fromGuest, e.next, 0)
	} else if after(e.awaits, s.seq) { // old segment: reply with an ACK
		p.send(!s.fromGuest, e.next, 0)
	}
}

// deliver passes the detector's frames to the endpoints.
func (p *play) act(frames []frame) {
	for _, f := range frames {
		s, ok := connectionsParse(f.data, len(f.data), !f.toGuest)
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
