package api

import (
	"context"
)

// Verifier compares a guest's replica with the owner's copy. onProgress may be called frequently.
type Verifier interface {
	// Verify compares the replica of the named guest and repairs any differences.
	Verify(ctx context.Context, name string, onProgress func(Verification)) (Verification, error)
}

func (b *Backend) verify(r request, _ empty, onProgress func(Verification)) (Verification, error) {
	return b.Verifier.Verify(r.Context(), r.guest(), onProgress)
}

// Verify compares a guest's replica with the owner's disks and repairs any differences. It calls
// onProgress with each progress update, and finally with the result.
func (c *Client) Verify(ctx context.Context, guestName string, onProgress func(Verification) error) (Verification, error) {
	last, err := streamGuestCall(ctx, c, guestName, "verify", nil, onProgress)
	if err == nil && !last.Over() {
		err = Errorf(Unreachable, "the agent stopped reporting the progress of the verification").
			WithHint("See `vmctl vm show %s`.", guestName)
	}
	return last, err
}
