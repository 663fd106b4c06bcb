package model

// Values of Trial.State.
const (
	TrialUnknown = "unknown" // not tested yet
	TrialLoads   = "loads"
	TrialRefused = "refused"
)

// Trial is the result of the compatibility check, which tests whether the partner's QEMU can load the
// guest's machine state as saved by this node's QEMU. Until the check passes, the partner would boot
// the guest instead of resuming it, so the guest counts as protected only at level "restart".
type Trial struct {
	State  string `json:"state"`
	Reason string `json:"reason,omitempty"`
}

// Why explains why the partner is not considered able to resume the guest. t may be nil.
func (t *Trial) Why() string {
	switch {
	case t != nil && t.State == TrialRefused:
		return "the peer cannot load its state: " + t.Reason
	case t != nil && t.Reason != "":
		return "it is not known whether the peer can load its state: " + t.Reason
	}
	return "it is not known yet whether the peer can load its state"
}
