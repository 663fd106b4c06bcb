package state

import (
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
)

// Record returns the guest record that all nodes share.
func (s State) Record() records.Guest { return s.record }

// LocalState returns the stored state of the guest's files on this node.
func (s State) LocalState() records.LocalState { return s.local }

// Owner returns the node that owns the guest, or "" if that is not known yet.
func (s State) Owner() ha.NodeID { return s.owner }

// Epoch returns the guest's ownership epoch, a number that increases with every change of owner.
func (s State) Epoch() uint64 { return s.epoch }

// LeaseDeadline returns the lease expiry in CLOCK_BOOTTIME, or 0 if there is no lease yet.
func (s State) LeaseDeadline() int64 { return s.deadline }

// PendingGuardArmRequestID returns the ID of the pending request to arm the guard, which makes the
// guard enforce the lease, or 0 if there is none. The lease core (package ha) makes this request
// when a guest that ran without a lease gets one.
func (s State) PendingGuardArmRequestID() uint64 { return s.arm }

// PendingFailover returns the pending failover to this node, or nil.
func (s State) PendingFailover() *ha.TakeOver { return s.failover }

// IsReplicaOutdatedConfirmed reports whether the partner's replica is durably marked outdated, so that it
// cannot take over.
func (s State) IsReplicaOutdatedConfirmed() bool { return s.detached }

// IsReplicaInSyncConfirmed reports whether the partner's replica is marked as in sync and the partner has
// confirmed that mark, so that the partner can take the guest over.
func (s State) IsReplicaInSyncConfirmed() bool { return s.attached }

// AckedLeaseChangeCount returns how many changes of the guest's lease record (its owner, protection
// level and desired state) the partner or the third vote has acknowledged.
func (s State) AckedLeaseChangeCount() uint64 { return s.ackedChanges }

// LeaseVerdict returns the lease core's latest explanation of why this node may or may not run the
// guest.
func (s State) LeaseVerdict() ha.DecisionExplanation { return s.verdict }

// PermittedStartAttempt returns the start planner's unused permission to start the guest, or nil.
// The planner decides in which order guests start.
func (s State) PermittedStartAttempt() *scheduler.AttemptGuestStart { return s.plan }

// Machine returns the guest's QEMU process on this node, or nil.
func (s State) Machine() *Machine { return s.machine }

// Protector returns the object that replicates the running guest to the partner, or nil while the
// guest is unprotected.
func (s State) Protector() *checkpoint.Protector { return s.protector }

// Replica returns the open replica of another node's guest, or nil.
func (s State) Replica() *checkpoint.Replica { return s.replica }

// CheckedForLeftoverQEMU reports whether the agent has checked for a QEMU process that a previous
// agent left.
func (s State) CheckedForLeftoverQEMU() bool { return s.probed }

// Starting reports whether a start attempt is in progress.
func (s State) Starting() bool { return s.starting }

// HandlingExit reports whether QEMU has exited and the exit is still being handled.
func (s State) HandlingExit() bool { return s.handlingExit }

// Removed reports whether the guest was removed.
func (s State) Removed() bool { return s.removed }

// LeftCluster reports whether the guest was removed because this node left the cluster.
func (s State) LeftCluster() bool { return s.leftCluster }

// InPlannedStop reports whether the guest is being stopped on purpose, for a switchover, restore or
// node shutdown. The guest's restart policy does not apply to such a stop.
func (s State) InPlannedStop() bool { return s.plannedStop }

// MigratingOffline reports whether an offline migration blocks starts.
func (s State) MigratingOffline() bool { return s.migratingOffline }

// FailureReason returns why the guest is not running although it should, or "".
func (s State) FailureReason() string { return s.failure }

// RestartTimes returns the times of the automatic restarts.
func (s State) RestartTimes() []time.Time { return s.restarts }

// NoStartBefore returns the time before which the guest is not started.
func (s State) NoStartBefore() time.Time { return s.noStartBefore }

// AlarmText returns the text of an active alarm about the guest, or "".
func (s State) AlarmText() string { return s.alarm }

// InstantRestoreProgress returns the fraction of the disks that an instant restore has streamed.
func (s State) InstantRestoreProgress() float64 { return s.streamedFraction }

// ReplicationPhase returns the replication state of the partner's replica.
func (s State) ReplicationPhase() ReplicationPhase { return s.phase }

// ReplicationPhaseReason returns why replication is in its current phase, such as why the replica is
// outdated.
func (s State) ReplicationPhaseReason() string { return s.reason }

// ResyncFailure returns why the resync keeps failing, or "".
func (s State) ResyncFailure() string { return s.resyncFailure }

// ReplicaDiffers reports whether an in-sync replica was found to differ and is not repaired yet.
func (s State) ReplicaDiffers() bool { return s.replicaDiffers }

// ActiveReplicaVerification returns the replica verification in progress, or nil.
func (s State) ActiveReplicaVerification() *model.Verification { return s.verifying }

// QEMUCompatCheckResult returns the result of the check whether the partner can resume the guest.
func (s State) QEMUCompatCheckResult() model.Trial { return s.compatCheck }

// MigrationThrottle returns the checkpoint interval and CPU throttling that the guest's migration
// requests, or nil if there is no migration.
func (s State) MigrationThrottle() *checkpoint.MigrationThrottle { return s.throttle }

// CheckpointSequence returns the sequence number of the replica's newest checkpoint.
func (s State) CheckpointSequence() uint64 { return s.sequence }

// ReplicaMemoryBytes returns the bytes that the replica's memory image occupies.
func (s State) ReplicaMemoryBytes() int64 { return s.imageSize }

// ReplicaMemoryLost reports whether the replica has no copy of the guest's memory, as after a reboot
// of this host, so that a failover can only boot the guest.
//
// memoryLost is refreshed by polling, so it may still be set just after a new checkpoint has
// arrived. ReplicaMemoryLost therefore also asks the replica.
func (s State) ReplicaMemoryLost() bool {
	return s.memoryLost && (s.replica == nil || !s.replica.HasCommittedSinceOpen())
}

// ReplicaHasMigrationRound reports whether the replica's checkpoint is a round of a migration that must not be resumed.
func (s State) ReplicaHasMigrationRound() bool {
	return s.replica != nil && s.replica.IsReceivingMigrationRounds()
}

// StandbyStatus returns the status of the standby, the QEMU process on this node that waits to take
// the guest over.
func (s State) StandbyStatus() records.StandbyStatus { return s.standby }

// ReplicaRecoveryPoint returns the earlier state from which the guest would start if its out-of-sync
// replica were promoted.
func (s State) ReplicaRecoveryPoint() records.ReplicaRecoveryPoint { return s.recoveryPoint }

// MissingHostPrerequisites returns what this host is missing to run the guest, or "".
func (s State) MissingHostPrerequisites() string { return s.missingPrerequisites }
