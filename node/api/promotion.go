package api

// Promotion describes a manual failover to this node. Only an operator can order it, because only
// the operator can confirm that the guest does not run on the peer.
type Promotion struct {
	Command string `json:"command"`  // exact command to run on this node
	PeerOff string `json:"peer_off"` // node whose host must be powered off
	Cost    string `json:"cost"`     // what the guest would lose
	// CutOff explains why this node itself may be the one that is isolated. It is empty if nothing
	// suggests that.
	CutOff string `json:"cut_off,omitempty"`
}
