package checkpoint

import "context"

// Invalidate makes all checkpoints up to (epoch, sequence) unusable and frees their memory; see
// replica.Replica.Invalidate.
func (r *Replica) Void(ctx context.Context, epoch, sequence uint64, reason string) error {
	return r.replica.Void(ctx, epoch, sequence, reason)
}
