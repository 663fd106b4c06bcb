package state

import (
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/vm/boottime"
	"vmctl/vm/specs"
)

// ReplicationPhase is the replication state of the partner's replica, as shown in the API.
type ReplicationPhase string

// Values of ReplicationPhase.
const (
	Unreplicated ReplicationPhase = "none"
	Connecting   ReplicationPhase = "connecting"
	Resync       ReplicationPhase = "resync"
	Outdated     ReplicationPhase = "outdated"
	Synced       ReplicationPhase = "synced"
)

// State is a copy of a guest's state at one moment. Only the transitions of Guest change the
// original. Data that a State points to is shared and must not be modified.
type State struct {
	record records.Guest
	local  records.LocalState

	// Decisions of the lease core.
	seat            uint64 // the number of the guest's seat (package ha/seat)
	partner         string // the other node of that seat
	unseated        bool   // this node is in a grown cluster, and outside the guest's pair
	owner           ha.NodeID
	epoch           uint64
	deadline        int64 // lease expiry in CLOCK_BOOTTIME; 0 if there is no lease yet
	arm             uint64
	failover        *ha.TakeOver // pending failover to this node
	detached        bool         // the replica is durably outdated
	attached        bool         // the partner has confirmed that its replica is in sync and can take over
	requestedInSync bool         // the replica state last sent to the lease core
	replicaRequest  uint64       // counts the changes of requestedInSync
	ackedChanges    uint64       // counts lease record changes that the partner or the third vote has acknowledged
	verdict         ha.DecisionExplanation
	arrival         *Arrival // the latest change of owner to this node that this agent has seen, or nil
	recordIsGated   bool     // see IsGatedOnOwner
	gate            outputGate

	// Decisions of the start planner.
	plan *scheduler.AttemptGuestStart // unused permission to start the guest, or nil

	// Runtime state on this node.
	machine          *Machine              // nil if QEMU is not running
	protector        *checkpoint.Protector // replicates machine; nil while it is unprotected
	replica          *checkpoint.Replica   // the open replica of another node's guest, or nil
	probed           bool                  // the agent has checked for a QEMU process that a previous agent left
	starting         bool                  // a start attempt is in progress
	handlingExit     bool                  // QEMU has exited, and the exit is being handled
	removed          bool                  // the guest was removed
	leftCluster      bool                  // the guest was dropped when this node left the cluster; its files stay
	plannedStop      bool                  // a switchover, restore or node shutdown stops the guest; do not restart it
	migratingOffline bool                  // disks are being copied to the partner; blocks starts
	failure          string                // why the guest is not running although it should
	restarts         []time.Time
	noStartBefore    time.Time // the guest is not started before this time
	alarm            string    // text of an active alarm about the guest
	streamedFraction float64   // fraction of the disks streamed so far in an instant restore

	// State that is used while this node owns the guest.
	phase          ReplicationPhase // replication state of the partner's replica
	reason         string           // why replication is in that phase
	diskHealth     DiskHealth
	knownDamage    string
	resyncFailure  string              // why resync keeps failing; empty otherwise
	replicaDiffers bool                // an in-sync replica was found to differ; set until repaired
	verifying      *model.Verification // the verification in progress, or nil
	compatCheck    model.Trial
	measuringFT    bool                          // output is buffered temporarily to measure the overhead
	throttle       *checkpoint.MigrationThrottle // set while the guest is about to be migrated

	// State that is used while this node holds the guest's replica.
	sequence             uint64                       // sequence number of the replica's newest checkpoint
	imageSize            int64                        // bytes that the replica's memory image occupies
	memoryLost           bool                         // a host reboot lost the replica's memory; the guest can only boot
	standby              records.StandbyStatus        // the standby QEMU process on this node
	recoveryPoint        records.ReplicaRecoveryPoint // the earlier state from which an out-of-sync replica would be promoted
	missingPrerequisites string                       // what this host is missing to run the guest; empty if nothing

	self ha.NodeID
	boot boottime.Boot
}

// IsOwner reports whether this node owns the guest.
func (s *State) IsOwner() bool { return s.owner == s.self }

// HasLease reports whether this node owns the guest and holds an unexpired lease.
func (s *State) HasLease() bool { return s.deadline > s.boot.NowNS() && s.IsOwner() }

// IsRunning reports whether the guest has a QEMU process on this node.
func (s *State) IsRunning() bool { return s.machine != nil }

// MayBeStarting reports whether the guest may be about to run: a start is in progress, or the check
// for a previous agent's process has not finished.
func (s *State) MayBeStarting() bool { return !s.probed || s.starting }

// IsStoppedAndIdle reports whether the guest is stopped and nothing is about to start or migrate it.
func (s *State) IsStoppedAndIdle() bool {
	return !s.ShouldRun() && !s.IsRunning() && !s.MayBeStarting() && !s.plannedStop && !s.migratingOffline && s.failover == nil && s.record.Migration == nil
}

// ShouldRun reports whether the guest's desired state is running. During a failover, the former
// owner's guest record may be stale, so the value that came with the failover decision is used.
func (s *State) ShouldRun() bool {
	if s.failover != nil && s.record.Epoch < s.failover.Epoch {
		return s.failover.Run
	}
	return s.record.Run
}

// ProtectionLevel returns the protection level that currently applies to the guest running here.
//
// A migration temporarily raises the level in an unprotected guest's spec. On the destination,
// ProtectionLevel returns none for such a guest at once, before the spec is changed back. The
// exception is a QEMU adopted from a previous agent, which may still have disk mirrors.
func (s *State) ProtectionLevel() string {
	migration := s.record.Migration
	hasArrived := migration != nil && migration.From != string(s.self)
	if hasArrived && migration.Protection.Level == specs.ProtectNone && s.machine != nil && !s.machine.StartedByPreviousAgent {
		return specs.ProtectNone
	}
	return s.record.Spec.Protection.Level
}

// MirroredLevel returns the protection level for which the guest's disk mirrors are set up.
// Nothing may read the memory of a post-copy migration before all of it has arrived.
func (s *State) MirroredLevel() string {
	if s.local.PostCopy != nil && s.IsOwner() && s.ProtectionLevel() != specs.ProtectNone {
		return specs.ProtectRestart
	}
	if migration := s.record.Migration; migration != nil && migration.KeepsMirrors {
		return migration.Protection.Level
	}
	return s.ProtectionLevel()
}

// NeedsRoundsBesideMirrors reports whether this node is the source of a migration that needs checkpoints, although
// MirroredLevel has none.
func (s *State) NeedsRoundsBesideMirrors() bool {
	migration := s.record.Migration
	return migration != nil && migration.KeepsMirrors && migration.From == string(s.self) && s.local.PostCopy == nil
}

// MustBufferOutput reports whether some of the guest's network output must be buffered until the partner has the
// corresponding checkpoint.
func (s *State) MustBufferOutput() bool { return s.MustBufferAllOutput() || s.IsDurable() }

// MustBufferAllOutput reports whether that holds for all of it.
func (s *State) MustBufferAllOutput() bool {
	level := s.ProtectionLevel()
	return level == specs.ProtectFT || level == specs.ProtectResume && s.measuringFT
}

// IsDurable reports whether it holds for the output that follows a flush. The checkpoints that a migration lends a
// guest are never resumed, so they need no such care.
func (s *State) IsDurable() bool {
	return s.ProtectionLevel() == specs.ProtectResume && s.record.OwnProtection().HoldsOutputAfterFlush()
}

// PendingRestore returns the unfinished snapshot restore of the guest, or nil. A restore is void
// once the guest has changed owner.
func (s *State) PendingRestore() *records.PendingRestore {
	if r := s.local.Restore; r != nil && s.IsOwner() && r.Epoch == s.epoch {
		return r
	}
	return nil
}

// HasHalfRestoredDisks reports whether this node's disks may be a mix of a snapshot and their former content.
func (s *State) HasHalfRestoredDisks() bool {
	restore := s.PendingRestore()
	return s.local.HasUnfinishedPatches() || (restore != nil && restore.Stage == records.RestoreInstalling)
}

// OwnerName returns the name of the guest's owner for display.
func (s *State) OwnerName() string {
	if s.owner == "" {
		return "(no answer yet)"
	}
	return string(s.owner)
}
