package api

// ManualFailoverAdvice describes a manual failover to this node. Only an operator can order it, because only
// the operator can confirm that the guest does not run on its owner's host.
type ManualFailoverAdvice struct {
	Command string `json:"command"`  // exact command to run on this node
	PeerOff string `json:"peer_off"` // node whose host must be powered off
	Cost    string `json:"cost"`     // describes the data or state that the guest would lose in this failover
	// CutOff warns that this node may have lost its own network, in which case the owner may still
	// run the guest. The text gives the evidence, and is empty if there is none.
	CutOff string `json:"cut_off,omitempty"`
}
