package node

import (
	"time"

	"vmctl/ha"
)

// deliver passes a lease protocol message from the peer or the witness to the lease state machine,
// and records when the peer was last seen.
func (n *Node) deliver(m ha.Message) {
	if other, ok := n.members.Peer(); ok && m.Sender() == ha.NodeID(other.Name) {
		n.contact.MarkSeen(time.Now())
	}
	n.core.Deliver(m)
}
