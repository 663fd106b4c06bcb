package lease

import (
	"crypto/sha256"
	"fmt"

	"vmctl/ha"
	"vmctl/ha/wire"
	"vmctl/node/transport"
)

// Encoder encodes the messages for one direction of one connection. An idle cluster repeats the
// same heartbeat and acknowledgement, so a repeated message is sent as just its sequence number.
// This is lossless because the connection is ordered and reliable. Only the SHA-256 of the previous
// message is stored, so a witness with many connections needs 32 bytes for each.
//
// An Encoder is not safe for concurrent use. The zero value is ready for a new connection.
type Encoder struct {
	last [sha256.Size]byte // hash of the last heartbeat or acknowledgement; zero if none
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
	from   ha.NodeID
	packed string     // the last heartbeat, serialized by pack
	last   ha.Message // the last acknowledgement, or a heartbeat too large for pack; its slices are read-only
}

// NewDecoder returns a Decoder for a connection whose remote end has authenticated as the given
// node.
func NewDecoder(authenticatedSender ha.NodeID) Decoder { return Decoder{from: authenticatedSender} }

// DecodeFrame decodes a frame and checks that its sender is the authenticated node. The message
// shares memory with other messages of this connection and must not be modified.
func (d *Decoder) DecodeFrame(kind wire.FrameKind, body []byte) (ha.Message, error) {
	message, err := d.read(kind, body)
	if err != nil {
		return nil, err
	}
	if message.Sender() != d.from {
		return nil, fmt.Errorf("lease connection of %s carries a message of %s: %w", d.from, message.Sender(), transport.ErrUntrusted)
	}
	switch kind {
	case kindHeartbeat:
		message = d.remember(message.(ha.Heartbeat))
	case kindAck:
		d.last = message
	}
	return message, nil
}

// remember stores a heartbeat in compact form, because the sender may later send only "same as
// before". It returns a copy of m whose strings share memory with the stored form, so that the
// caller can retain them at no extra cost.
func (d *Decoder) remember(m ha.Heartbeat) ha.Message {
	if d.packed = pack(&m); d.packed != "" {
		d.last = nil
		return unpack(d.from, d.packed)
	}
	compact(&m)
	d.last = m
	return m
}

func (d *Decoder) read(kind wire.FrameKind, body []byte) (ha.Message, error) {
	switch kind {
	case kindHeartbeat:
		return decodeAs[ha.Heartbeat](body)
	case kindAck:
		return decodeAs[ha.Ack](body)
	case kindAsk:
		return decodeAs[ha.FailoverPreVote](body)
	case kindAskReply:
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
	if kind == kindSameHeartbeat && d.packed != "" {
		m := unpack(d.from, d.packed)
		m.Seq = seq
		return m, nil
	}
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
