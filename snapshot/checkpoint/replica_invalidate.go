package checkpoint

import "context"

// InvalidateCheckpoints makes all checkpoints up to (epoch, sequence) unusable and frees their
// memory. It is for a guest that was stopped deliberately and must not be resumed.
func (r *Replica) InvalidateCheckpoints(ctx context.Context, epoch, sequence uint64, reason string) error {
	return r.replica.InvalidateCheckpoints(ctx, epoch, sequence, reason)
}
