package checkpoint

// HasWritesAfter reports whether resuming a checkpoint may undo writes. Call it after Promote, which ends them.
func (r *Replica) HasWritesAfter(sequence uint64) bool {
	return !(*replicaDisks)(r).areAtMarker(sequence)
}

// IsReceivingMigrationRounds reports, without blocking, whether the newest checkpoint that has begun to arrive is
// marked with replica.OutgoingCheckpoint.IsMigrationRound.
func (r *Replica) IsReceivingMigrationRounds() bool {
	return r.replica != nil && r.replica.IsReceivingMigrationRounds()
}
