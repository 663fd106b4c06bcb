package api

// Promotion describes a manual failover to this node. Only an operator can order it, because only
// the operator can confirm that the guest does not run on the peer.
type Promotion struct {
	Command string `json:"command"`  // exact command to run on this node
	PeerOff string `json:"peer_off"` // node whose host must be powered off
	Cost    string `json:"cost"`     // describes the data or state that the guest would lose in this failover
	// CutOff warns that this node, rather than the peer, may be the one that has lost its network,
	// and gives the evidence. It is empty if nothing suggests that.
	CutOff string `json:"cut_off,omitempty"`
}
