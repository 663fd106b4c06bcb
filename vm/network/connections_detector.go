package network

import (
	"slices"
	"time"
)

// These intervals govern the search for TCP connections that broke when a guest resumed from a
// checkpoint.
const (
	// minProbeInterval is the initial wait for the answer to a probe, a TCP segment that makes its
	// receiver report its sequence numbers. Linux answers such segments at most twice a second per
	// connection.
	minProbeInterval = 600 * time.Millisecond
	// maxProbeInterval caps the exponential backoff of probes.
	maxProbeInterval = 10 * time.Second
	// gapTimeout is how long a client may take to retransmit data that the resumed guest is
	// missing, before the connection counts as broken.
	gapTimeout = 1200 * time.Millisecond
	// nudgeInterval is how often an ICMP message prompts the client to retransmit the data that the
	// guest is missing.
	nudgeInterval = 100 * time.Millisecond
	// probeBatchInterval separates two batches of first probes.
	probeBatchInterval = 5 * time.Millisecond
)

const (
	// probeBatch is how many connections get their first probe at a time. All at once would overflow
	// the tap's queue, and displace the retransmissions of clients.
	probeBatch = 128
	// backoffSteps is how many ICMP messages undo a client's whole backoff, because each undoes only
	// one doubling. Linux reaches its longest timeout after ten doublings.
	backoffSteps = 10
	// duplicateACKThreshold is how many duplicate ACKs trigger a fast retransmit (RFC 5681).
	duplicateACKThreshold = 3
)

// maxCheckedConns limits the TCP connections that are checked after a guest resumes from a
// checkpoint. It leaves room for connections that the checkpoint does not list.
const maxCheckedConns = 2 * maxTrackedConns

// maxSeqLead is how far, modulo 2^32, a TCP sequence number can be ahead of another; beyond that it
// counts as behind. The limit is 3 GiB instead of the usual 2 GiB. A number is never behind by more
// than one TCP window (1 GiB), but a client can be far ahead of a fast guest that was rolled back
// to a checkpoint.
const maxSeqLead = 1<<32 - 1<<30

// seqLead returns how far sequence number a is ahead of b, or 0 if a is not ahead.
func seqLead(a, b uint32) uint32 {
	if a-b < maxSeqLead {
		return a - b
	}
	return 0
}

// breakDetector finds the TCP connections that resuming a guest from a checkpoint has broken. It
// probes both ends for their sequence numbers:
//   - The guest gets a SYN, or a SYN-ACK if it opened the connection. On an established connection
//     it replies with a challenge ACK and does nothing else (RFC 5961).
//   - The client gets a segment just below the guest's sequence number, like a keepalive.
//
// A connection is broken in two cases:
//   - The client acknowledges data that the guest has not sent. The guest sent that data after the
//     checkpoint.
//   - The client sends beyond the byte that the guest expects, and never fills the gap. The guest
//     acknowledged the missing data after the checkpoint. Output buffering rules this case out.
type breakDetector struct {
	conns          map[flow]*checkedConn
	outputBuffered bool // the guest's output was buffered, so its clients still have all data that it is missing
	resets         int  // number of connections reset
	hasUnprobed    bool // the last tick left connections for the next batch of first probes
}

// checkedConn records what is known about one TCP connection while it is checked for damage from a
// rollback to a checkpoint.
type checkedConn struct {
	connInfo
	listed        bool // the connection was opened before the resume
	verdict       connVerdict
	probedAt      time.Time     // time of the last probe; zero if none was sent
	probeInterval time.Duration // how long to wait for the answer to the last probe

	answers       int    // number of probes that the guest has answered; if 0, guestSendNext and guestRcvNext are unknown
	guestSendNext uint32 // the guest's SND.NXT
	guestRcvNext  uint32 // the guest's RCV.NXT
	guestWindow   uint16

	clientSeen bool      // a segment from the client was seen
	clientAck  uint32    // highest ACK number from the client
	clientSeq  uint32    // highest sequence number at which a segment from the client began
	gapSince   time.Time // when the client first sent data beyond guestRcvNext; zero if the guest is missing nothing
	nudgedAt   time.Time
}

type connVerdict int

const (
	connUndecided connVerdict = iota
	connIntact
	connBroken
)

// newBreakDetector returns a detector for the connections that were open at the checkpoint.
func newBreakDetector(all []connInfo, outputBuffered bool) *breakDetector {
	d := &breakDetector{conns: map[flow]*checkedConn{}, outputBuffered: outputBuffered}
	for _, k := range all {
		d.conns[k.flow] = &checkedConn{connInfo: k, listed: true}
	}
	return d
}

// tick returns the frames that are due now:
//   - probes, for connections that are not yet known to be intact or broken;
//   - retransmission prompts, for connections on which the guest is missing data;
//   - resets, for connections on which that data has been missing for gapTimeout.
func (d *breakDetector) tick(now time.Time) (send []frame) {
	unprobed := 0
	for _, s := range d.conns {
		switch {
		case s.verdict != connUndecided:
		case !s.gapSince.IsZero() && now.Sub(s.gapSince) >= gapTimeout && !d.outputBuffered:
			send = append(send, d.reset(s)...)
		case !s.gapSince.IsZero() && now.Sub(s.nudgedAt) >= nudgeInterval:
			s.nudgedAt = now
			send = append(send, buildUnreachable(s.flow, s.macPair, s.guestRcvNext))
		case s.probedAt.IsZero():
			if unprobed++; unprobed <= probeBatch {
				send = append(send, s.probe(now))
			}
		case now.Sub(s.probedAt) >= s.probeInterval:
			send = append(send, s.probe(now))
		}
	}
	d.hasUnprobed = unprobed > probeBatch
	return send
}

// tickInterval returns how long after a call of tick the next one is due.
func (d *breakDetector) tickInterval() time.Duration {
	if d.hasUnprobed {
		return probeBatchInterval
	}
	return nudgeInterval
}

// probe returns a segment that makes one end report its sequence numbers. The guest is probed
// first, because the client's probe is built from the guest's answer.
func (s *checkedConn) probe(now time.Time) frame {
	s.probeInterval = min(max(minProbeInterval, 2*s.probeInterval), maxProbeInterval)
	s.probedAt = now
	switch {
	case s.answers > 0 && !s.isAmbiguous():
		return buildSegment(s.flow, s.macPair, false, flagACK, s.guestSendNext-1, s.guestRcvNext)
	case s.openedByGuest: // a guest that is still connecting would take a SYN for a simultaneous open, and ruin the connection
		return buildSegment(s.flow, s.macPair, true, flagSYN|flagACK, probeSeq, 0)
	}
	return buildSegment(s.flow, s.macPair, true, flagSYN, probeSeq, 0)
}

// probeSeq is the sequence number of a probe for the guest.
const probeSeq = 0

// promptRetransmission records that the guest is missing data, and returns the frames that make the
// client retransmit it:
//   - Duplicate ACKs work for a client without SACK whose timer has not expired yet.
//   - ICMP messages work for a client that has backed off (RFC 6069).
//
// The client must have proved that the data exists, because such an ICMP message aborts a connection
// whose handshake the client has not completed.
func (s *checkedConn) promptRetransmission(now time.Time) []frame {
	s.gapSince, s.nudgedAt = now, now
	duplicateACK := buildSegmentWithWindow(s.flow, s.macPair, false, flagACK, s.guestSendNext, s.guestRcvNext, s.guestWindow)
	unreachable := buildUnreachable(s.flow, s.macPair, s.guestRcvNext)
	return append(slices.Repeat([]frame{duplicateACK}, duplicateACKThreshold), slices.Repeat([]frame{unreachable}, backoffSteps)...)
}

// clientLead returns how many bytes the client has acknowledged beyond what the guest has sent.
func (s *checkedConn) clientLead() uint32 {
	if !s.clientSeen || s.answers == 0 {
		return 0
	}
	return seqLead(s.clientAck, s.guestSendNext)
}

// isAmbiguous reports whether the guest must be probed a second time, because the client is exactly
// one byte ahead of the guest's only answer. That answer may really have been a TCP keepalive,
// whose sequence number is one too low.
func (s *checkedConn) isAmbiguous() bool { return s.clientLead() == 1 && s.answers == 1 }

// onCaptureLoss is called when the packet socket has dropped segments that the detector should have
// seen. The sequence numbers that the guest reported in reply to probes may then be out of date,
// and could make an intact connection look broken. The detector therefore forgets them and probes
// the guest again.
func (d *breakDetector) onCaptureLoss() {
	for _, s := range d.conns {
		s.answers, s.gapSince = 0, time.Time{}
	}
}

// isUndecided reports whether the segment's connection is not yet known to be intact or broken.
func (d *breakDetector) isUndecided(seg segment) bool {
	s := d.conns[seg.flow]
	return s == nil || s.verdict == connUndecided
}

// observe updates the state of the segment's connection, which may be new, and returns the frames
// to send in response.
func (d *breakDetector) observe(now time.Time, seg segment) []frame {
	s := d.conns[seg.flow]
	if s == nil {
		if seg.has(flagRST|flagFIN) || !d.makeRoom() {
			return nil
		}
		s = &checkedConn{connInfo: connInfo{flow: seg.flow}}
		d.conns[seg.flow] = s
	}
	s.macPair = seg.macPair
	switch {
	case seg.has(flagSYN) && (!seg.has(flagACK) || !s.listed && s.probedAt.IsZero()):
		*s = checkedConn{connInfo: s.connInfo, verdict: connIntact} // a connection opened after the guest resumed cannot be broken
	case s.verdict == connIntact:
	case s.verdict == connBroken:
		return s.resetAgain(seg)
	case seg.has(flagSYN) && seg.fromGuest && seg.ack != probeSeq+1: // the guest repeats its part of the handshake
	case seg.has(flagSYN|flagRST) && seg.fromGuest && s.answers == 0:
		// The guest has no such connection. Make the client send a segment, which the guest itself
		// will answer with a reset.
		s.verdict = connIntact
		return []frame{buildSegment(s.flow, s.macPair, false, flagACK, seg.seq, seg.ack)}
	case seg.has(flagRST):
		s.verdict = connIntact // already closed
	case seg.fromGuest:
		return d.onGuestSegment(now, s, seg)
	case seg.has(flagACK):
		return d.onClientSegment(now, s, seg)
	}
	return nil
}

// makeRoom reports whether another connection can be tracked. At the limit it evicts an intact
// connection.
func (d *breakDetector) makeRoom() bool {
	if len(d.conns) < maxCheckedConns {
		return true
	}
	for f, s := range d.conns {
		if s.verdict == connIntact {
			delete(d.conns, f)
			return true
		}
	}
	return false
}

func (d *breakDetector) onGuestSegment(now time.Time, s *checkedConn, seg segment) []frame {
	s.guestWindow = seg.window
	if s.answers == 0 || s.isAmbiguous() {
		if s.probedAt.IsZero() {
			return []frame{s.probe(now)}
		}
		if !seg.isPureACK() { // a segment with data may be a retransmission, so it does not reveal the guest's SND.NXT
			return nil
		}
		s.answers++
		s.guestSendNext, s.guestRcvNext, s.gapSince, s.probeInterval = seg.seq, seg.ack, time.Time{}, 0
		if s.clientLead() > 0 && !s.isAmbiguous() {
			return d.reset(s)
		}
		// A client that has just answered a replayed segment would ignore a probe for half a second.
		if d.outputBuffered && s.clientSeen && !s.isAmbiguous() && seqAfter(s.clientSeq, s.guestRcvNext) {
			return s.promptRetransmission(now)
		}
		return []frame{s.probe(now)}
	}
	if seqAfter(seg.end(), s.guestSendNext) {
		s.guestSendNext = seg.end()
	}
	if seqAfter(seg.ack, s.guestRcvNext) {
		s.guestRcvNext, s.gapSince = seg.ack, time.Time{}
	}
	return nil
}

func (d *breakDetector) onClientSegment(now time.Time, s *checkedConn, seg segment) []frame {
	if !s.clientSeen || seqAfter(seg.seq, s.clientSeq) {
		s.clientSeq = seg.seq
	}
	if !s.clientSeen || seqAfter(seg.ack, s.clientAck) {
		s.clientSeen, s.clientAck = true, seg.ack
	}
	switch gap := seqLead(seg.seq, s.guestRcvNext); {
	case s.answers == 0:
		if s.probedAt.IsZero() {
			return []frame{s.probe(now)}
		}
	case s.isAmbiguous():
	case s.clientLead() > 0:
		return d.reset(s)
	case seg.seq == s.guestRcvNext, gap == 0 && !seg.isPureACK():
		s.verdict = connIntact
	case gap > 0 && s.gapSince.IsZero():
		return s.promptRetransmission(now)
	}
	return nil
}

// reset marks the connection as broken and returns a reset for each end. It adds a third frame that
// makes the guest send its own reset to the client, because the guest may reach the client by a
// route that this host does not know.
func (d *breakDetector) reset(s *checkedConn) []frame {
	s.verdict = connBroken
	d.resets++
	return []frame{
		buildSegment(s.flow, s.macPair, true, flagRST|flagACK, s.guestRcvNext, s.guestSendNext),
		buildSegment(s.flow, s.macPair, false, flagRST, s.clientAck, 0),
		buildSegment(s.flow, s.macPair, true, flagACK, s.guestRcvNext, s.clientAck),
	}
}

// resetAgain answers a segment on a broken connection with another reset, since the first may have
// been lost.
func (s *checkedConn) resetAgain(seg segment) []frame {
	if seg.has(flagRST) || !seg.has(flagACK) {
		return nil
	}
	return []frame{buildSegment(s.flow, s.macPair, seg.fromGuest, flagRST, seg.ack, 0)}
}
