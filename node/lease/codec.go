package lease

import (
	"crypto/sha256"
	"fmt"
	"slices"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/transport"
)

// Frame kinds of the lease protocol.
const (
	kindHeartbeat wire.FrameKind = 16 + iota
	kindAck
	kindPreVote
	kindPreVoteReply
	kindClaim
	kindClaimReply
	// These kinds repeat the connection's previous heartbeat or acknowledgement. The body is the
	// new sequence number.
	kindSameHeartbeat
	kindSameAck
	// KindPulse precedes a message if the sender's pulse (see wire.Progress) has risen since the last one.
	KindPulse
)

// kindOf returns the frame kind of a message.
func kindOf(m ha.Message) (wire.FrameKind, error) {
	switch m.(type) {
	case ha.Heartbeat:
		return kindHeartbeat, nil
	case ha.Ack:
		return kindAck, nil
	case ha.FailoverPreVote:
		return kindPreVote, nil
	case ha.FailoverPreVoteReply:
		return kindPreVoteReply, nil
	case ha.OwnershipClaim:
		return kindClaim, nil
	case ha.OwnershipClaimReply:
		return kindClaimReply, nil
	}
	return 0, fmt.Errorf("no wire form for %T", m)
}

// isReply reports whether m is a reply, which is sent on the connection that the request came in
// on.
func isReply(m ha.Message) bool {
	switch m.(type) {
	case ha.Ack, ha.FailoverPreVoteReply, ha.OwnershipClaimReply:
		return true
	}
	return false
}

// Encoder encodes the messages for one direction of one connection. An idle cluster repeats the
// same heartbeat and acknowledgement, so a repeated message is sent as just its sequence number.
// This is lossless because the connection is ordered and reliable. Only the SHA-256 of the previous
// message is stored, so a witness with many connections needs 32 bytes for each.
//
// An Encoder is not safe for concurrent use. The zero value is ready for a new connection.
type Encoder struct {
	Progress wire.Progress // may be nil

	last  [sha256.Size]byte // hash of the last heartbeat or acknowledgement; zero if none
	pulse uint64
}

// NewPulse returns the body of a KindPulse frame, and whether the caller must send one before the next message.
func (e *Encoder) NewPulse() (pulse uint64, isDue bool) {
	if e.Progress == nil {
		return 0, false
	}
	before := e.pulse
	e.pulse = e.Progress.Own()
	return e.pulse, e.pulse != before
}

// EncodeFrame returns the frame kind and body for a message. The caller must send this frame next, or
// else close the connection.
func (e *Encoder) EncodeFrame(m ha.Message) (_ wire.FrameKind, frameBody any, _ error) {
	kind, err := kindOf(m)
	if err != nil {
		return kind, m, err
	}
	same := false
	switch numbered := m.(type) {
	case ha.Heartbeat:
		seq := numbered.Seq
		numbered.Seq = 0
		if same, err = e.repeats(kind, numbered); same {
			return kindSameHeartbeat, seq, nil
		}
	case ha.Ack:
		seq := numbered.Seq
		numbered.Seq = 0
		if same, err = e.repeats(kind, numbered); same {
			return kindSameAck, seq, nil
		}
	}
	return kind, m, err
}

// repeats reports whether m equals the previous message, and stores the hash of m for the next
// call. Storing one hash is enough, because each direction of a connection repeats only one kind of
// message: heartbeats or acknowledgements.
func (e *Encoder) repeats(kind wire.FrameKind, m any) (bool, error) {
	body, err := wire.Encode(m)
	if err != nil {
		return false, err
	}
	sum := sha256.Sum256(append(body, byte(kind)))
	same := sum == e.last
	e.last = sum
	return same, nil
}

// Decoder decodes the messages for one direction of one connection. It is not safe for concurrent
// use.
type Decoder struct {
	Progress wire.Progress // may be nil

	pulse uint64 // of the next message
	from  ha.NodeID
	last  ha.Message // the last heartbeat or acknowledgement, which the sender may repeat; its slices are read-only
}

// NewDecoder returns a Decoder for a connection whose remote end has authenticated as the given
// node.
func NewDecoder(authenticatedSender ha.NodeID) Decoder { return Decoder{from: authenticatedSender} }

// DecodeFrame decodes a frame and checks that its sender is the authenticated node. The message
// shares memory with other messages of this connection and must not be modified. A frame of KindPulse
// yields no message.
func (d *Decoder) DecodeFrame(kind wire.FrameKind, body []byte) (ha.Message, error) {
	if kind == KindPulse && d.pulse == 0 {
		if err := wire.Decode(body, &d.pulse); err != nil || d.pulse != 0 {
			return nil, err
		}
	}
	message, err := d.read(kind, body)
	if err == nil && d.Progress != nil {
		err = d.Progress.Note(d.pulse)
	}
	d.pulse = 0
	if err != nil {
		return nil, err
	}
	if message.Sender() != d.from {
		return nil, fmt.Errorf("lease connection of %s carries a message of %s: %w", d.from, message.Sender(), transport.ErrUntrusted)
	}
	switch kind {
	case kindHeartbeat:
		message = compact(message.(ha.Heartbeat))
		d.last = message
	case kindAck:
		d.last = message
	}
	return message, nil
}

func (d *Decoder) read(kind wire.FrameKind, body []byte) (ha.Message, error) {
	switch kind {
	case kindHeartbeat:
		return decodeAs[ha.Heartbeat](body)
	case kindAck:
		return decodeAs[ha.Ack](body)
	case kindPreVote:
		return decodeAs[ha.FailoverPreVote](body)
	case kindPreVoteReply:
		return decodeAs[ha.FailoverPreVoteReply](body)
	case kindClaim:
		return decodeAs[ha.OwnershipClaim](body)
	case kindClaimReply:
		return decodeAs[ha.OwnershipClaimReply](body)
	case kindSameHeartbeat, kindSameAck:
		var seq uint64
		if err := wire.Decode(body, &seq); err != nil {
			return nil, err
		}
		return d.repeatLast(kind, seq)
	}
	return nil, fmt.Errorf("lease connection: frame of kind %d: %w", kind, wire.ErrMalformed)
}

// repeatLast returns the previous message with a new sequence number.
func (d *Decoder) repeatLast(kind wire.FrameKind, seq uint64) (ha.Message, error) {
	switch m := d.last.(type) {
	case ha.Heartbeat:
		if m.Seq = seq; kind == kindSameHeartbeat {
			return m, nil
		}
	case ha.Ack:
		if m.Seq = seq; kind == kindSameAck {
			return m, nil
		}
	}
	return nil, fmt.Errorf("lease connection: repeat frame without a previous message: %w", wire.ErrMalformed)
}

func decodeAs[T ha.Message](body []byte) (ha.Message, error) {
	var m T
	err := wire.Decode(body, &m)
	return m, err
}

// compact reduces the memory use of a decoded heartbeat, which stays in memory until the next one
// differs. Every guest record repeats the same few node names, each decoded into its own string;
// compact makes them share one. It also trims the spare capacity of slices.
func compact(m ha.Heartbeat) ha.Heartbeat {
	var names []ha.NodeID
	intern := func(id *ha.NodeID) {
		if at := slices.Index(names, *id); at >= 0 {
			*id = names[at]
		} else if len(names) < 8 {
			names = append(names, *id)
		}
	}
	c := &m.Cluster
	for _, id := range []*ha.NodeID{&m.From, &c.By, &c.Nodes[0], &c.Nodes[1], &c.Witness, &c.Bias} {
		intern(id)
	}
	levels := []ha.ProtectionLevel{ha.LevelNone, ha.LevelRestart, ha.LevelResume, ha.LevelFT}
	for _, list := range []*[]ha.GuestRecord{&m.Renewals, &m.Handovers} {
		if cap(*list) > len(*list) {
			*list = append(make([]ha.GuestRecord, 0, len(*list)), *list...)
		}
		for i := range *list {
			r := &(*list)[i]
			for _, id := range []*ha.NodeID{&r.Owner, &r.Standby, &r.Arbiter} {
				intern(id)
			}
			if at := slices.Index(levels, r.Level); at >= 0 {
				r.Level = levels[at]
			}
		}
	}
	return m
}
