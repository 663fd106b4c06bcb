package state

import (
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/snapshot/checkpoint"
	"vmctl/vm"
	"vmctl/vm/guard"
)

// Phase is the replication state of the peer's replica, as shown in the API.
type Phase string

// Values of Phase.
const (
	Unreplicated Phase = "none"
	Connecting   Phase = "connecting"
	Resync       Phase = "resync"
	Outdated     Phase = "outdated"
	Synced       Phase = "synced"
)

// State is a copy of a guest's state at one moment. Data that it points to is shared and must not
// be modified.
type State struct {
	Record records.Guest
	Local  records.LocalState

	// Decisions of the lease core.
	Owner           ha.NodeID
	Epoch           uint64
	Deadline        int64 // lease expiry in CLOCK_BOOTTIME; 0 if there is no lease yet
	Arm             uint64
	Failover        *ha.TakeOver // pending failover to this node
	Detached        bool         // the replica is durably outdated
	Attached        bool         // the replica is eligible for failover, and the peer knows
	requestedInSync bool         // the replica state last sent to the lease core
	Settled         uint64       // counts lease record changes acknowledged by a second voter
	Verdict         ha.Note

	// Decisions of the start planner.
	Plan *scheduler.Start // a permitted start that has not begun

	// Runtime state on this node.
	Machine          *Machine              // nil if QEMU is not running
	Protector        *checkpoint.Protector // replicates Machine; nil while it is unprotected
	Replica          *checkpoint.Replica   // the open replica of a peer's guest, or nil
	Probed           bool                  // the check for a previous agent's process is done
	Starting         bool                  // a start attempt is in progress
	HandlingExit     bool                  // QEMU has exited, and the exit is being handled
	Removed          bool                  // the guest was removed
	LeftCluster      bool                  // removed because this node left the cluster; files stay
	PlannedStop      bool                  // stopped for a switchover, restore or node shutdown; no restart policy
	MigratingOffline bool                  // disks are being copied to the peer; blocks starts
	Failure          string                // why the guest is not running although it should
	Restarts         []time.Time
	NoStartBefore    time.Time // the guest is not started before this time
	Alarm            string    // text of an active alarm about the guest
	StreamedFraction float64   // fraction of the disks streamed so far in an instant restore

	// State in the owner role.
	Phase          Phase               // of the peer's replica
	Reason         string              // explains Phase
	ResyncFailure  string              // why resync keeps failing; empty otherwise
	ReplicaDiffers bool                // an in-sync replica was found to differ; set until repaired
	Verifying      *model.Verification // the verification in progress, or nil
	CompatCheck    model.Trial
	MeasuringFT    bool                      // output is buffered temporarily to measure the overhead
	Pace           *checkpoint.MigrationPace // set while the guest is about to be migrated

	// State in the peer role.
	Sequence             uint64           // of the replica's newest checkpoint
	ImageSize            int64            // bytes that the replica's memory image occupies
	MemoryLost           bool             // a host reboot lost the replica's memory; the guest can only boot
	Standby              records.Standby  // the standby QEMU process on this node
	Fallback             records.Fallback // the earlier state that the replica could roll back to
	MissingPrerequisites string           // what this host is missing to run the guest; empty if nothing

	self ha.NodeID
}

// IsOwner reports whether this node owns the guest.
func (s *State) IsOwner() bool { return s.Owner == s.self }

// HasLease reports whether this node owns the guest and holds an unexpired lease.
func (s *State) HasLease() bool { return s.Deadline > guard.Now() && s.IsOwner() }

// IsRunning reports whether the guest has a QEMU process on this node.
func (s *State) IsRunning() bool { return s.Machine != nil }

// MayBeStarting reports whether the guest may be about to run: a start is in progress, or the check
// for a previous agent's process has not finished.
func (s *State) MayBeStarting() bool { return !s.Probed || s.Starting }

// IsDormant reports whether the guest is stopped and nothing is about to start or migrate it.
func (s *State) IsDormant() bool {
	return !s.ShouldRun() && !s.IsRunning() && !s.MayBeStarting() && !s.PlannedStop && !s.MigratingOffline && s.Failover == nil && s.Record.Move == nil
}

// ShouldRun reports whether the guest's desired state is running. During a failover, the lease
// core's value overrides the record written by the former owner.
func (s *State) ShouldRun() bool {
	if s.Failover != nil && s.Record.Epoch < s.Failover.Epoch {
		return s.Failover.Run
	}
	return s.Record.Run
}

// ProtectionLevel returns the protection level that currently applies to the guest running here. An
// unprotected guest that has just migrated here is unprotected from the start, even before the
// migration is finalized. Adopted machines are excluded, because they may still have a previous
// agent's mirrors.
func (s *State) ProtectionLevel() string {
	migration := s.Record.Move
	if migration != nil && migration.From != string(s.self) && migration.Protection.Level == vm.ProtectNone && s.Machine != nil && !s.Machine.Adopted {
		return vm.ProtectNone
	}
	return s.Record.Spec.Protection.Level
}

// BuffersOutput reports whether the guest's network output must be buffered until the peer has the
// corresponding checkpoint.
func (s *State) BuffersOutput() bool {
	level := s.ProtectionLevel()
	return level == vm.ProtectFT || level == vm.ProtectResume && s.MeasuringFT
}

// PendingRestore returns the snapshot restore that is pending in this epoch, or nil.
func (s *State) PendingRestore() *records.Restore {
	if r := s.Local.Restore; r != nil && s.IsOwner() && r.Epoch == s.Epoch {
		return r
	}
	return nil
}

// OwnerName returns the name of the guest's owner for display.
func (s *State) OwnerName() string {
	if s.Owner == "" {
		return "(no answer yet)"
	}
	return string(s.Owner)
}
