package replica

import (
	"time"

	"vmctl/ha/wire"
)

// SendWaits says what a transfer has waited for. The rest of its time was work for this host's CPUs.
type SendWaits struct {
	Link      time.Duration
	PeerCPU   time.Duration
	PeerDrive time.Duration
}

// observedStream is a Stream that can tell a slow network from a slow receiver. wire.Conn implements it.
type observedStream interface {
	Transit() (_ wire.Transit, known bool)
}

type transitSample struct {
	wire.Transit
	at time.Time
}

func (s *Sender) sampleTransit() transitSample {
	sample := transitSample{at: time.Now()}
	if stream, ok := s.stream.(observedStream); ok {
		sample.Transit, _ = stream.Transit() // without it, no time counts as the link's
	}

	return sample
}

// backlogBytes is how much unsent data shows that the sender is ahead of the link.
const backlogBytes = 64 << 10

// addChunk accounts for the time between two chunks, of which queued was spent waiting for a turn. Even a fast link
// has data in transit most of the time, so the link is the limit only if a chunk has had to wait for it.
func (w *SendWaits) addChunk(before, now transitSample, queued time.Duration) {
	elapsed := now.at.Sub(before.at)
	peer := max(now.Receiver-before.Receiver, 0)
	queued += now.Paced - before.Paced

	w.PeerCPU += peer
	if now.Unsent >= backlogBytes || queued > elapsed/4 {
		w.Link = max(w.Link+elapsed-peer, 0) // peer advances in the kernel's ticks, and may exceed elapsed
	}
}

// awaitCommit reads the reply to a checkpoint, and records what delayed it.
func (s *Sender) awaitCommit(flow *transfer) error {
	before := s.sampleTransit()
	err := s.readReply(KindAck, flow.begin)
	now := s.sampleTransit()

	rest := max(now.at.Sub(before.at)-s.peerDriveWait, 0)
	inTransit := (now.Busy - now.Receiver) - (before.Busy - before.Receiver)
	link := min(max(inTransit, 0), rest)

	flow.waits.Link += link
	flow.waits.PeerCPU += rest - link
	flow.waits.PeerDrive = s.peerDriveWait
	return err
}

// PreCopyStats describes the pre-copy data that has been sent for the next checkpoint.
func (s *Sender) PreCopyStats() SendStats {
	flow := s.precopyTransfer
	if flow == nil {
		return SendStats{}
	}

	return SendStats{EncodeSummary: flow.EncodeSummary, Duration: flow.took, PrecopyTime: flow.took, Waits: flow.waits}
}
