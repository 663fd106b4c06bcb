package checkpoint

import "context"

// InvalidateCheckpoints makes all checkpoints up to (epoch, sequence) unusable and frees their
// memory. It is for a guest that was stopped deliberately and must not be resumed.
func (r *Replica) InvalidateCheckpoints(ctx context.Context, epoch, sequence uint64, reason string) error {
	return r.replica.InvalidateCheckpoints(ctx, epoch, sequence, reason)
}

// NewestMarker returns the sequence number of the disks' newest rollback marker, or 0 if they have none.
func (r *Replica) NewestMarker() (sequence uint64) {
	for _, disk := range r.disks {
		if markers := disk.RollbackMarkers(); len(markers) > 0 {
			sequence = max(sequence, markers[len(markers)-1])
		}
	}
	return sequence
}
