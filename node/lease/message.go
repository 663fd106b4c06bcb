package lease

import (
	"fmt"

	"vmctl/ha"
	"vmctl/ha/wire"
)

// Frame kinds of the lease protocol.
const (
	kindHeartbeat wire.FrameKind = 16 + iota
	kindAck
	kindAsk
	kindAskReply
	kindClaim
	kindClaimReply
	// These kinds repeat the connection's previous heartbeat or acknowledgement. The body is the
	// new sequence number.
	kindSameHeartbeat
	kindSameAck
)

// kindOf returns the frame kind of a message.
func kindOf(m ha.Message) (wire.FrameKind, error) {
	switch m.(type) {
	case ha.Heartbeat:
		return kindHeartbeat, nil
	case ha.Ack:
		return kindAck, nil
	case ha.FailoverPreVote:
		return kindAsk, nil
	case ha.FailoverPreVoteReply:
		return kindAskReply, nil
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
