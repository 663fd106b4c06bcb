package network

import "time"

// Timing of the breakDetector.
const (
	// minProbeInterval is the initial wait for the answer to a probe. Linux answers such probes at
	// most twice a second per connection.
	again = 600 * time.Millisecond
	// maxProbeInterval caps the exponential backoff of probes.
	lastAgain = 10 * time.Second
	// gapTimeout is how long a client may take to retransmit the data that the guest expects.
	patience = 1200 * time.Millisecond
	// nudgeInterval is how often the client is prompted by ICMP to retransmit during that time.
	nudge = 100 * time.Millisecond
)

// maxCheckedConns limits the connections that a breakDetector tracks, including those first seen
// after the resume.
const mostJudged = 2 * mostOpen

// maxSeqLead is the sequence number difference from which a number counts as behind rather than
// ahead. The split is asymmetric: at most one window (1 GiB) is ever in flight, but a fast guest
// may have lost more than that.
const beyond = 1<<32 - 1<<30

// seqLead returns how far sequence number a is ahead of b, or 0 if a is not ahead.
func higher(a, b uint32) uint32 {
	if a-b < beyond {
		return a - b
	}
	return 0
}

// breakDetector finds the connections that a resume has broken. It probes both ends for their
// sequence numbers:
//   - The guest gets a SYN. On an established connection it replies with a challenge ACK and does
//     nothing else (RFC 5961).
//   - The client gets a segment just below the guest's sequence number, like a keepalive.
//
// A client that acknowledges data the guest has not sent has received output that the guest lost in
// the rollback. A client that sends beyond the byte the guest expects, and never fills the gap, has
// received an ACK that the guest lost. The second case cannot occur with output buffering.
type judge struct {
	suspects map[flow]*suspect
	held     bool // see ResumeInfo.OutputBuffered
	ended    int  // number of connections reset
}

// checkedConn is the breakDetector's state for one connection.
type suspect struct {
	flow
	link
	verdict connectionsVerdict
	asked   time.Time     // time of the last probe; zero if none was sent
	wait    time.Duration // how long to wait for its answer

	answers int    // probe answers from the guest; if 0, the next two are unknown
	sent    uint32 // the guest's SND.NXT
	awaits  uint32 // the guest's RCV.NXT

	spoke  bool      // a segment from the client was seen
	claim  uint32    // highest ACK number from the client
	gap    time.Time // when the client was first seen beyond guestRcvNext; zero if no gap
	nudged time.Time
}

type connectionsVerdict int

const (
	unknown connectionsVerdict = iota
	connectionsWhole
	broken
)

// newBreakDetector returns a detector for the connections that were open at the checkpoint.
func newJudge(all []known) *judge {
	j := &judge{suspects: map[flow]*suspect{}}
	for _, k := range all {
		j.suspects[k.flow] = &suspect{flow: k.flow, link: k.link}
	}
	return j
}

// tick returns the frames that are due: probes for undecided connections, retransmission prompts
// for those with a gap, and resets for those whose gap has lasted gapTimeout.
func (j *judge) tick(now time.Time) (send []frame) {
	for _, s := range j.suspects {
		switch {
		case s.verdict != unknown:
		case !s.gap.IsZero() && now.Sub(s.gap) >= patience && !j.held:
			send = append(send, j.end(s)...)
		case !s.gap.IsZero() && now.Sub(s.nudged) >= nudge:
			s.nudged = now
			send = append(send, unreachable(s.flow, s.link, s.awaits))
		case s.asked.IsZero() || now.Sub(s.asked) >= s.wait:
			send = append(send, s.ask(now))
		}
	}
	return send
}

// probe returns a segment that makes one end report its sequence numbers. The guest is probed
// first, because the client's probe is built from the guest's answer.
func (s *suspect) ask(now time.Time) frame {
	s.wait = min(max(again, 2*s.wait), lastAgain)
	s.asked = now
	if s.answers == 0 || s.unsure() {
		return tell(s.flow, s.link, true, flagSYN, 0, 0)
	}
	return tell(s.flow, s.link, false, flagACK, s.sent-1, s.awaits)
}

// clientLead returns how many bytes the client has acknowledged beyond what the guest has sent.
func (s *suspect) ahead() uint32 {
	if !s.spoke || s.answers == 0 {
		return 0
	}
	return higher(s.claim, s.sent)
}

// isAmbiguous reports whether the guest must be probed again. A keepalive from the guest carries a
// sequence number that is one too low, and may have been mistaken for the answer.
func (s *suspect) unsure() bool { return s.ahead() == 1 && s.answers == 1 }

// onCaptureLoss discards the guest's answers after the socket has dropped segments, because what
// the guest has sent and received since then is unknown.
func (j *judge) missed() {
	for _, s := range j.suspects {
		s.answers, s.gap = 0, time.Time{}
	}
}

// isUndecided reports whether the segment's connection has no verdict yet.
func (j *judge) doubts(seg segment) bool {
	s := j.suspects[seg.flow]
	return s == nil || s.verdict == unknown
}

// observe updates the state of the segment's connection, which may be new, and returns the frames
// to send in response.
func (j *judge) heard(now time.Time, seg segment) []frame {
	s := j.suspects[seg.flow]
	if s == nil {
		if seg.has(flagRST|flagFIN) || !j.room() {
			return nil
		}
		s = &suspect{flow: seg.flow}
		j.suspects[seg.flow] = s
	}
	s.link = seg.link
	switch {
	case seg.has(flagSYN) && (!seg.has(flagACK) || s.asked.IsZero()):
		*s = suspect{flow: s.flow, link: s.link, verdict: connectionsWhole} // opened after the resume
	case s.verdict == connectionsWhole:
	case s.verdict == broken:
		return s.repeat(seg)
	case seg.has(flagSYN|flagRST) && seg.fromGuest && s.answers == 0:
		// The guest does not know the connection. Probe the client, so that the guest resets it on
		// the reply.
		s.verdict = connectionsWhole
		return []frame{tell(s.flow, s.link, false, flagACK, seg.seq, seg.ack)}
	case seg.has(flagRST):
		s.verdict = connectionsWhole // already closed
	case seg.fromGuest:
		return j.guestSaid(now, s, seg)
	case seg.has(flagACK):
		return j.clientSaid(now, s, seg)
	}
	return nil
}

// makeRoom reports whether another connection can be tracked. At the limit it evicts an intact
// connection.
func (j *judge) room() bool {
	if len(j.suspects) < mostJudged {
		return true
	}
	for f, s := range j.suspects {
		if s.verdict == connectionsWhole {
			delete(j.suspects, f)
			return true
		}
	}
	return false
}

func (j *judge) guestSaid(now time.Time, s *suspect, seg segment) []frame {
	if s.answers == 0 || s.unsure() {
		if s.asked.IsZero() {
			return []frame{s.ask(now)}
		}
		if !seg.bare() { // may be a retransmission of old data
			return nil
		}
		s.answers++
		s.sent, s.awaits, s.gap, s.wait = seg.seq, seg.ack, time.Time{}, 0
		if s.ahead() > 0 && !s.unsure() {
			return j.end(s)
		}
		return []frame{s.ask(now)}
	}
	if after(seg.end(), s.sent) {
		s.sent = seg.end()
	}
	if after(seg.ack, s.awaits) {
		s.awaits, s.gap = seg.ack, time.Time{}
	}
	return nil
}

func (j *judge) clientSaid(now time.Time, s *suspect, seg segment) []frame {
	if !s.spoke || after(seg.ack, s.claim) {
		s.spoke, s.claim = true, seg.ack
	}
	switch gap := higher(seg.seq, s.awaits); {
	case s.answers == 0:
		if s.asked.IsZero() {
			return []frame{s.ask(now)}
		}
	case s.unsure():
	case s.ahead() > 0:
		return j.end(s)
	case seg.seq == s.awaits, gap == 0 && !seg.bare():
		s.verdict = connectionsWhole
	case gap > 0 && s.gap.IsZero():
		s.gap, s.nudged = now, now
		return []frame{unreachable(s.flow, s.link, s.awaits)}
	}
	return nil
}

// reset marks the connection as broken and returns resets for both ends. The last frame provokes a
// reset from the guest to the client as well, because the guest may use a route that this host does
// not know.
func (j *judge) end(s *suspect) []frame {
	s.verdict = broken
	j.ended++
	return []frame{
		tell(s.flow, s.link, true, flagRST|flagACK, s.awaits, s.sent),
		tell(s.flow, s.link, false, flagRST, s.claim, 0),
		tell(s.flow, s.link, true, flagACK, s.awaits, s.claim),
	}
}

// resetAgain answers a segment on a broken connection with another reset, since the first may have
// been lost.
func (s *suspect) repeat(seg segment) []frame {
	if seg.has(flagRST) || !seg.has(flagACK) {
		return nil
	}
	return []frame{tell(s.flow, s.link, seg.fromGuest, flagRST, seg.ack, 0)}
}
