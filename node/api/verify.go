package api

import (
	"context"
	"net/http"
)

// Verification is how far a comparison of owner and replica is, or how it ended.
// State is one of comparing, repairing, equal, repaired.
type Verification struct {
	VM             string `json:"vm"`
	State          string `json:"state"`
	Time           Time   `json:"time"` // of its beginning, or of the last progress
	ComparedBytes  int64  `json:"compared_bytes"`
	TotalBytes     int64  `json:"total_bytes"`
	DifferedBytes  int64  `json:"differed_bytes"`  // proved before the repair began
	RepairedBytes  int64  `json:"repaired_bytes"`  // sent by the repair, which compares everything
	UnsettledBytes int64  `json:"unsettled_bytes"` // not compared, because the guest kept writing there
	// HoleBytes is the part of ComparedBytes that is a hole on both nodes, and was not read.
	HoleBytes        int64   `json:"hole_bytes,omitempty"`
	BytesPerSecond   int64   `json:"bytes_per_second,omitempty"`  // while disks are compared
	RemainingSeconds float64 `json:"remaining_seconds,omitempty"` // an estimate for the disks
	// The memory of a guest with checkpoints is compared after its disks, if the peer's version can.
	MemoryComparedBytes int64 `json:"memory_compared_bytes,omitempty"`
	MemoryDifferedBytes int64 `json:"memory_differed_bytes,omitempty"` // and were sent again
}

// The states of a Verification.
const (
	VerifyComparing = "comparing"
	VerifyRepairing = "repairing"
	VerifyEqual     = "equal"
	VerifyRepaired  = "repaired"
)

// Over says that it has ended.
func (v Verification) Over() bool { return v.State == VerifyEqual || v.State == VerifyRepaired }

// Progress returns the part of the disks' data that was compared, from 0 to 1.
func (v Verification) Progress() float64 {
	if v.TotalBytes <= v.HoleBytes {
		return 1
	}
	return float64(v.ComparedBytes-v.HoleBytes) / float64(v.TotalBytes-v.HoleBytes)
}

// Verifier compares replicas with their owners. tell hears the progress and may
// be called often.
type Verifier interface {
	Verify(ctx context.Context, name string, tell func(Verification)) (Verification, error)
}

func (b *Backend) verify(w http.ResponseWriter, r *http.Request) {
	progress(b, w, r, func(tell func(Verification)) (Verification, error) {
		return b.Verifier.Verify(r.Context(), r.PathValue("vm"), tell)
	})
}

// Verify compares a guest's replica with its disks and has it repaired. each is
// called with the progress, and last with the outcome.
func (c *Client) Verify(ctx context.Context, name string, each func(Verification) error) (Verification, error) {
	last, err := carryOut(ctx, c, name, "verify", nil, each)
	if err == nil && !last.Over() {
		err = Errorf(Unreachable, "the agent stopped reporting the progress of the verification").
			WithHint("See `vmctl vm show %s`.", name)
	}
	return last, err
}
