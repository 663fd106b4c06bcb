package checkpoint

import "context"

// Invalidate makes all checkpoints up to (epoch, sequence) unusable and frees their memory. It is
// for a guest that was stopped deliberately and must not be resumed.
func (r *Replica) Invalidate(ctx context.Context, epoch, sequence uint64, reason string) error {
	return r.replica.Invalidate(ctx, epoch, sequence, reason)
}
