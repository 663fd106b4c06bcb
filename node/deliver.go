package node

import (
	"time"

	"vmctl/ha"
)

// deliver passes a message from a lease link to the lease core, and records when the peer was last
// seen.
func (n *Node) deliver(m ha.Message) {
	if other, ok := n.members.Peer(); ok && m.Sender() == ha.NodeID(other.Name) {
		n.contact.MarkSeen(time.Now())
	}
	n.core.Deliver(m)
}
