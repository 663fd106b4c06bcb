package model

// States of the standby, the pre-started QEMU that waits to take over a guest.
const (
	StandbyReady    = "ready"
	StandbyStarting = "starting"
	StandbyOff      = "off"
)

// Kinds of state that a replica falls back to if an operator promotes it while it is not in sync.
const (
	FallbackCheckpoint = "checkpoint" // the last checkpoint: memory, device state and disks
	FallbackDisks      = "disks"      // the last consistent state of the disks
	FallbackNothing    = "nothing"    // a resync overwrote part of the disks, and no older state is retained
)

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
		return "its partner cannot load its state: " + t.Reason
	case t != nil && t.Reason != "":
		return "it is not known whether its partner can load its state: " + t.Reason
	}
	return "it is not known yet whether its partner can load its state"
}

// Verification is the progress or result of comparing a guest's replica with the owner's copy.
// State is one of comparing, repairing, equal and repaired.
type Verification struct {
	VM             string `json:"vm"`
	State          string `json:"state"`
	Time           Time   `json:"time"` // time of the start or of the last progress
	ComparedBytes  int64  `json:"compared_bytes"`
	TotalBytes     int64  `json:"total_bytes"`
	DifferedBytes  int64  `json:"differed_bytes"`  // confirmed differences found before the repair began
	RepairedBytes  int64  `json:"repaired_bytes"`  // bytes sent by the repair, which compares all data again
	UnsettledBytes int64  `json:"unsettled_bytes"` // bytes not compared because the guest kept writing to them
	// HoleBytes is the part of ComparedBytes that was skipped because it is a hole on both nodes.
	HoleBytes        int64   `json:"hole_bytes,omitempty"`
	BytesPerSecond   int64   `json:"bytes_per_second,omitempty"`  // set while disks are compared
	RemainingSeconds float64 `json:"remaining_seconds,omitempty"` // estimated time left for the disks
	// For a guest with checkpoints, memory is compared after the disks if the partner's release
	// supports that.
	MemoryComparedBytes int64 `json:"memory_compared_bytes,omitempty"`
	MemoryDifferedBytes int64 `json:"memory_differed_bytes,omitempty"` // memory that differed and was sent again
}

// Values of Verification.State.
const (
	VerifyComparing = "comparing"
	VerifyRepairing = "repairing"
	VerifyEqual     = "equal"
	VerifyRepaired  = "repaired"
)

// Over reports whether the verification has finished.
func (v Verification) Over() bool { return v.State == VerifyEqual || v.State == VerifyRepaired }

// Progress returns the fraction of the disks' data that was compared, from 0 to 1.
func (v Verification) Progress() float64 {
	if v.TotalBytes <= v.HoleBytes {
		return 1
	}
	return float64(v.ComparedBytes-v.HoleBytes) / float64(v.TotalBytes-v.HoleBytes)
}
