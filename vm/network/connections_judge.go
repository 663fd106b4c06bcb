package network

import "time"

// Times of the judge.
const (
	// again is how long an end has for its answer. Linux gives such answers twice a
	// second at most, on each connection.
	again = 600 * time.Millisecond
	// lastAgain is the longest that this becomes.
	lastAgain = 10 * time.Second
	// patience is how long a client may go without sending what the guest waits for.
	patience = 1200 * time.Millisecond
	// nudge is how often it is told meanwhile that it need not wait.
	nudge = 100 * time.Millisecond
)

// mostJudged bounds the connections that the judge knows, those included that are heard
// for the first time.
const mostJudged = 2 * mostOpen

// beyond is how much one number is higher than another if it is not: no more than a
// window, a gigabyte at most, is ever under way. What a fast guest has forgotten may be
// more.
const beyond = 1<<32 - 1<<30

// higher is how much a number is above another; 0: it is not.
func higher(a, b uint32) uint32 {
	if a-b < beyond {
		return a - b
	}
	return 0
}

// judge finds the connections that a resume has broken. It has both ends say where they
// are:
//
//   - the guest by a SYN: the end of an open connection answers that with its numbers,
//     and does nothing else (RFC 5961);
//   - the client by a segment from before those numbers, as a keepalive is.
//
// A client that acknowledges what the guest has not sent has seen what the guest has
// forgotten. One that goes on behind what the guest waits for, and does not send that,
// was told that the guest has it: unless what the guest said was held.
type judge struct {
	suspects map[flow]*suspect
	held     bool // see Resumed
	ended    int  // connections that were reset
}

// suspect is a connection as the judge knows it.
type suspect struct {
	flow
	link
	verdict connectionsVerdict
	asked   time.Time     // when an end was asked last; zero: never
	wait    time.Duration // for its answer

	answers int    // of the guest; 0: the next two are not known
	sent    uint32 // the guest has sent all before this number
	awaits  uint32 // and waits for this one

	spoke  bool      // the client has
	claim  uint32    // it has all before this number
	gap    time.Time // since when it goes on behind what the guest waits for; zero: it does not
	nudged time.Time
}

type connectionsVerdict int

const (
	unknown connectionsVerdict = iota
	connectionsWhole
	broken
)

// newJudge begins with the connections that were open at the checkpoint.
func newJudge(all []known) *judge {
	j := &judge{suspects: map[flow]*suspect{}}
	for _, k := range all {
		j.suspects[k.flow] = &suspect{flow: k.flow, link: k.link}
	}
	return j
}

// tick asks those that have not answered, and ends connections whose time is over.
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

// ask has an end say where it is: the guest first, for the client is asked by what it
// says.
func (s *suspect) ask(now time.Time) frame {
	s.wait = min(max(again, 2*s.wait), lastAgain)
	s.asked = now
	if s.answers == 0 || s.unsure() {
		return tell(s.flow, s.link, true, flagSYN, 0, 0)
	}
	return tell(s.flow, s.link, false, flagACK, s.sent-1, s.awaits)
}

// ahead is how much the client has seen that the guest has not sent.
func (s *suspect) ahead() uint32 {
	if !s.spoke || s.answers == 0 {
		return 0
	}
	return higher(s.claim, s.sent)
}

// unsure: a keepalive of the guest's has a number that is lower by one, and may have
// been taken for its answer.
func (s *suspect) unsure() bool { return s.ahead() == 1 && s.answers == 1 }

// missed says that segments were not heard. What the guest has sent and received since
// it answered is not known then.
func (j *judge) missed() {
	for _, s := range j.suspects {
		s.answers, s.gap = 0, time.Time{}
	}
}

// doubts says whether a segment may decide something.
func (j *judge) doubts(seg segment) bool {
	s := j.suspects[seg.flow]
	return s == nil || s.verdict == unknown
}

// heard learns from a segment of a known or a new connection, and judges it.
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
		*s = suspect{flow: s.flow, link: s.link, verdict: connectionsWhole} // it begins after the resume
	case s.verdict == connectionsWhole:
	case s.verdict == broken:
		return s.repeat(seg)
	case seg.has(flagSYN|flagRST) && seg.fromGuest && s.answers == 0:
		// The guest does not know the connection, and resets it when the client speaks.
		s.verdict = connectionsWhole
		return []frame{tell(s.flow, s.link, false, flagACK, seg.seq, seg.ack)}
	case seg.has(flagRST):
		s.verdict = connectionsWhole // nothing is left of it to judge
	case seg.fromGuest:
		return j.guestSaid(now, s, seg)
	case seg.has(flagACK):
		return j.clientSaid(now, s, seg)
	}
	return nil
}

// room makes room for another connection.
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
		if !seg.bare() { // it may be sent again, from long before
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

// end resets both ends. The last frame has the guest reset the client, too: its way
// there may be one that this host does not know.
func (j *judge) end(s *suspect) []frame {
	s.verdict = broken
	j.ended++
	return []frame{
		tell(s.flow, s.link, true, flagRST|flagACK, s.awaits, s.sent),
		tell(s.flow, s.link, false, flagRST, s.claim, 0),
		tell(s.flow, s.link, true, flagACK, s.awaits, s.claim),
	}
}

// repeat resets an end that speaks on: the first reset may have been lost.
func (s *suspect) repeat(seg segment) []frame {
	if seg.has(flagRST) || !seg.has(flagACK) {
		return nil
	}
	return []frame{tell(s.flow, s.link, seg.fromGuest, flagRST, seg.ack, 0)}
}
