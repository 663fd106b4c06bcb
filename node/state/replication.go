package state

import (
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/store"
	"vmctl/vm/specs"
)

// The following methods are used on the node that owns the guest.

// BeginReplicationAttempt sets the replication phase for a new attempt to replicate the guest.
// lastStopReason is why the previous attempt ended. Once the partner is reachable, that text is
// obsolete, so it is removed from ReplicationPhaseReason.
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

// SetReplicationPhaseOutdated sets the replication phase, which users see, to Outdated. That does not keep
// the partner from taking over; OutdatePeerReplica does.
func (g *Guest) SetReplicationPhaseOutdated(reason string) {
	g.update(func(s *State) { s.phase, s.reason = Outdated, reason })
}

// MarkUnreplicated enters the phase Unreplicated.
func (g *Guest) MarkUnreplicated() { g.update(func(s *State) { s.phase, s.reason = Unreplicated, "" }) }

// SetResyncFailure stores why the resync keeps failing, or "" if it does not.
func (g *Guest) SetResyncFailure(reason string) {
	g.update(func(s *State) { s.resyncFailure = reason })
}

// SetProtector stores the object that replicates the running guest to the partner, or nil when
// replication ends.
func (g *Guest) SetProtector(p *checkpoint.Protector) { g.update(func(s *State) { s.protector = p }) }

// SetActiveReplicaVerification stores the progress of a verification, or nil when it ends. It wakes
// no waiters.
func (g *Guest) SetActiveReplicaVerification(v *model.Verification) {
	g.updateQuietly(func(s *State) { s.verifying = v })
}

// MarkReplicaDiffers records that an in-sync replica was found to differ. It wakes no waiters.
func (g *Guest) MarkReplicaDiffers() { g.updateQuietly(func(s *State) { s.replicaDiffers = true }) }

// ClearReplicaDiffers clears the flag that a verification found differences in the replica, and
// reports whether the flag was set. It wakes no waiters.
func (g *Guest) ClearReplicaDiffers() (differed bool) {
	g.updateQuietly(func(s *State) { differed, s.replicaDiffers = s.replicaDiffers, false })
	return differed
}

// SetQEMUCompatCheckResult stores the result of the check whether the partner can resume the guest.
func (g *Guest) SetQEMUCompatCheckResult(result model.Trial) {
	g.update(func(s *State) { s.compatCheck = result })
}

// BeginFTBenchmark temporarily turns on output buffering, to measure the overhead of protection
// level ft. It returns false if such a measurement is already in progress.
func (g *Guest) BeginFTBenchmark() (begun bool) {
	g.update(func(s *State) { begun, s.measuringFT = !s.measuringFT, true })
	return begun
}

// EndFTBenchmark turns temporary output buffering off.
func (g *Guest) EndFTBenchmark() { g.update(func(s *State) { s.measuringFT = false }) }

// SetMigrationThrottle stores the checkpoint interval and CPU throttling that a migration requests,
// or nil when the migration ends.
func (g *Guest) SetMigrationThrottle(throttle *checkpoint.MigrationThrottle) {
	g.update(func(s *State) { s.throttle = throttle })
}

// UpdateMigrationThrottle replaces the throttle settings of the migration, if there is one, with a
// changed copy. It calls change under the lock.
func (g *Guest) UpdateMigrationThrottle(change func(*checkpoint.MigrationThrottle)) {
	g.update(func(s *State) {
		if s.throttle != nil {
			throttle := *s.throttle
			change(&throttle)
			s.throttle = &throttle
		}
	})
}

// The following methods are used on the node that holds the guest's replica.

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

// SetReplicaRecoveryPoint stores the last consistent state of the local replica. The guest would
// start from that state if the replica were promoted while it is out of sync.
func (g *Guest) SetReplicaRecoveryPoint(f records.ReplicaRecoveryPoint) {
	g.update(func(s *State) { s.recoveryPoint = f })
}

// SetMissingHostPrerequisites stores what this host is missing to run the guest, or "" if nothing.
func (g *Guest) SetMissingHostPrerequisites(missing string) {
	g.update(func(s *State) { s.missingPrerequisites = missing })
}

// UnlistedTakeover returns the completed takeover by this node that the guest's record does not list yet, or nil. Disks
// that have failed since then prove nothing.
func (s *State) UnlistedTakeover() *records.Takeover {
	if t := s.local.Takeover; t != nil && s.IsOwner() && s.local.Prepared == 0 && s.local.DiskFailure == "" && s.record.KeptOf(t.Epoch) == "" {
		return t
	}
	return nil
}

// HasNextOwnerAllWrites reports whether the next owner has durably stored all that this node's disks of an epoch contain.
// That takes the word of both owners: this one has switched the guest over, and the other has kept every write. After a
// failover, these disks may have writes that were never sent.
func (g *Guest) HasNextOwnerAllWrites(epoch uint64) bool {
	now := g.State()
	hasSwitchedOver := now.local.SwitchedOver != nil && now.local.SwitchedOver.Epoch == epoch
	isSwitchingOver := now.local.SwitchoverEpoch == epoch && g.wasReplicaInSyncAtEndOf(epoch) // Left is stored only after a flush of the disks
	return now.record.KeptOf(epoch) == records.KeptAll && (hasSwitchedOver || isSwitchingOver)
}

// FailoverKeptAllWrites reports whether the takeover that ended such an epoch has kept all writes that the guest's
// protection level promises. It returns false if that is unknown.
func (g *Guest) FailoverKeptAllWrites(epoch uint64) bool {
	switch record := g.State().record; record.KeptOf(epoch) {
	case records.KeptAll, records.KeptToCheckpoint:
		return g.wasReplicaInSyncAtEndOf(epoch)
	case "": // no takeover is on record, and it may have rolled back the migration of an unprotected guest
		return record.OwnProtection().Level != specs.ProtectNone && g.wasReplicaInSyncAtEndOf(epoch)
	}
	return false
}

func (g *Guest) wasReplicaInSyncAtEndOf(epoch uint64) bool {
	inSync := false
	_ = g.host.DB.View(func(tx *store.Tx) error {
		row, err := records.FailoverWriteLossRecords.Get(tx, g.ID)
		inSync = err == nil && row.Value.ReplicaComplete && row.Value.Epoch == epoch
		return err
	})
	return inSync
}
