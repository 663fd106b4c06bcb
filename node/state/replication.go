package state

import (
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/snapshot/checkpoint"
)

// Transitions in the owner role.

// BeginReplicationAttempt sets the replication phase for a new attempt to replicate the guest.
// lastStopReason is why the previous attempt ended. If the peer is reachable and that text is still
// shown as the phase's reason, the reason is cleared.
func (g *Guest) BeginReplicationAttempt(phase ReplicationPhase, peerReachable bool, lastStopReason string) {
	g.update(func(s *State) {
		if s.phase = phase; peerReachable && s.reason == lastStopReason {
			s.reason = ""
		}
	})
}

// MarkReplicaSynced enters the phase Synced and forgets earlier failures.
func (g *Guest) MarkReplicaSynced() {
	g.update(func(s *State) { s.phase, s.reason, s.resyncFailure = Synced, "", "" })
}

// MarkReplicaOutdated enters the phase Outdated. Unlike DetachReplica, it does not tell the lease
// core.
func (g *Guest) MarkReplicaOutdated(reason string) {
	g.update(func(s *State) { s.phase, s.reason = Outdated, reason })
}

// MarkUnreplicated enters the phase Unreplicated.
func (g *Guest) MarkUnreplicated() { g.update(func(s *State) { s.phase, s.reason = Unreplicated, "" }) }

// SetResyncFailure stores why the resync keeps failing, or "" if it does not.
func (g *Guest) SetResyncFailure(reason string) {
	g.update(func(s *State) { s.resyncFailure = reason })
}

// SetProtector stores the object that replicates the running guest to the peer, or nil when
// replication ends.
func (g *Guest) SetProtector(p *checkpoint.Protector) { g.update(func(s *State) { s.protector = p }) }

// SetActiveReplicaVerification stores the progress of a verification, or nil when it ends. It wakes
// no waiters.
func (g *Guest) SetActiveReplicaVerification(v *model.Verification) {
	g.updateQuietly(func(s *State) { s.verifying = v })
}

// MarkReplicaDiffers records that an in-sync replica was found to differ. It wakes no waiters.
func (g *Guest) MarkReplicaDiffers() { g.updateQuietly(func(s *State) { s.replicaDiffers = true }) }

// ClearReplicaDiffers undoes MarkReplicaDiffers and reports whether the mark was set. It wakes no
// waiters.
func (g *Guest) ClearReplicaDiffers() (differed bool) {
	g.updateQuietly(func(s *State) { differed, s.replicaDiffers = s.replicaDiffers, false })
	return differed
}

// SetQEMUCompatCheckResult stores the result of the check whether the peer can resume the guest.
func (g *Guest) SetQEMUCompatCheckResult(result model.Trial) {
	g.update(func(s *State) { s.compatCheck = result })
}

// BeginFTBenchmark turns temporary output buffering on. It returns false if another measurement
// is in progress.
func (g *Guest) BeginFTBenchmark() (begun bool) {
	g.update(func(s *State) { begun, s.measuringFT = !s.measuringFT, true })
	return begun
}

// EndFTBenchmark turns temporary output buffering off.
func (g *Guest) EndFTBenchmark() { g.update(func(s *State) { s.measuringFT = false }) }

// SetMigrationThrottle stores the checkpoint interval and CPU throttling that a migration requests,
// or nil when the migration ends.
func (g *Guest) SetMigrationThrottle(pace *checkpoint.MigrationThrottle) {
	g.update(func(s *State) { s.pace = pace })
}

// UpdateMigrationThrottle replaces the throttle settings of the migration, if there is one, with a
// changed copy. It calls change under the lock.
func (g *Guest) UpdateMigrationThrottle(change func(*checkpoint.MigrationThrottle)) {
	g.update(func(s *State) {
		if s.pace != nil {
			pace := *s.pace
			change(&pace)
			s.pace = &pace
		}
	})
}

// Transitions in the peer role.

// SetReplica stores the open replica, or nil after it was closed.
func (g *Guest) SetReplica(r *checkpoint.Replica) { g.update(func(s *State) { s.replica = r }) }

// SetReplicaCheckpoint stores the replica's newest checkpoint and the size of its memory image. It
// wakes no waiters.
func (g *Guest) SetReplicaCheckpoint(sequence uint64, memoryBytes int64) {
	g.updateQuietly(func(s *State) { s.sequence, s.imageSize = sequence, memoryBytes })
}

// SetReplicaMemoryLost stores whether a host reboot lost the replica's memory. It wakes
// waiters only if the value changes.
func (g *Guest) SetReplicaMemoryLost(lost bool) {
	if g.State().memoryLost != lost {
		g.update(func(s *State) { s.memoryLost = lost })
	}
}

// SetStandbyStatus stores the status of the standby QEMU process.
func (g *Guest) SetStandbyStatus(status records.StandbyStatus) {
	g.update(func(s *State) { s.standby = status })
}

// SetReplicaRecoveryPoint stores the earlier state from which the guest would start if its
// out-of-sync replica were promoted.
func (g *Guest) SetReplicaRecoveryPoint(f records.ReplicaRecoveryPoint) {
	g.update(func(s *State) { s.fallback = f })
}

// SetMissingHostPrerequisites stores what this host is missing to run the guest, or "" if nothing.
func (g *Guest) SetMissingHostPrerequisites(missing string) {
	g.update(func(s *State) { s.missingPrerequisites = missing })
}
