package network

const (
	// MaxReplayBytes limits the frames that travel with one checkpoint. They take 1 ms at 1 Gbit/s.
	MaxReplayBytes = 128 << 10
	// maxReplayBytesPerConn keeps a download from displacing the replies on other connections. With
	// many segments in flight, the guest's TCP notices the loss within a few round trips anyway.
	maxReplayBytesPerConn = 16 << 10
)

// ReplaySelector chooses, among the buffered frames of one checkpoint, those that the guest's next
// host sends when it resumes that checkpoint. The zero value is ready for use.
type ReplaySelector struct {
	total  int
	byFlow map[flow]int
}

// Accept reports whether an Ethernet frame from the guest is to be replayed.
//
// The former host may have sent the frame already. Only TCP is sure to discard the duplicate. Pure
// ACKs are left out too: the probes after a resume elicit a newer one, and a breakDetector would
// mistake a replayed one for the answer to its probe.
func (r *ReplaySelector) Accept(frame []byte) bool {
	if len(frame) > maxReplayBytesPerConn || r.total+len(frame) > MaxReplayBytes {
		return false
	}
	s, ok := parseSegment(frame, len(frame), true)
	if !ok || s.isPureACK() || r.byFlow[s.flow]+len(frame) > maxReplayBytesPerConn {
		return false
	}
	if r.byFlow == nil {
		r.byFlow = map[flow]int{}
	}
	r.total += len(frame)
	r.byFlow[s.flow] += len(frame)
	return true
}
