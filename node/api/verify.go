package api

import (
	"context"
)

// ReplicaVerifier compares a guest's replica with the owner's copy. onProgress may be called frequently.
type ReplicaVerifier interface {
	// Verify compares the replica of the named guest and repairs any differences.
	Verify(ctx context.Context, name string, onProgress func(ReplicaVerification)) (ReplicaVerification, error)
}

func (b *Backend) verify(r request, _ empty, onProgress func(ReplicaVerification)) (ReplicaVerification, error) {
	return b.Verifier.Verify(r.Context(), r.guest(), onProgress)
}

// Verify compares a guest's replica with the owner's disks and repairs any differences. It calls
// onProgress with each progress update, and finally with the result.
func (c *Client) Verify(ctx context.Context, guestName string, onProgress func(ReplicaVerification) error) (ReplicaVerification, error) {
	last, err := streamGuestCall(ctx, c, guestName, "verify", nil, onProgress)
	if err == nil && !last.Over() {
		err = Errorf(Unreachable, "the agent stopped reporting the progress of the verification").
			WithHint("See `vmctl vm show %s`.", guestName)
	}
	return last, err
}
