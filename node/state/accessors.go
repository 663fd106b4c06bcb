package state

import (
	"time"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/snapshot/checkpoint"
)

// Record returns the guest record that both nodes share.
func (s State) Record() records.Guest { return s.record }

// Local returns the stored state of the guest's files on this node.
func (s State) Local() records.LocalState { return s.local }

// Owner returns the node that owns the guest, or "" if that is not known yet.
func (s State) Owner() ha.NodeID { return s.owner }

// Epoch returns the current ownership epoch.
func (s State) Epoch() uint64 { return s.epoch }

// Deadline returns the lease expiry in CLOCK_BOOTTIME, or 0 if there is no lease yet.
func (s State) Deadline() int64 { return s.deadline }

// Arm returns the number of the lease core's open request to arm the guard, or 0.
func (s State) Arm() uint64 { return s.arm }

// Failover returns the pending failover to this node, or nil.
func (s State) Failover() *ha.TakeOver { return s.failover }

// Detached reports whether the peer's replica is durably outdated.
func (s State) Detached() bool { return s.detached }

// Attached reports whether the peer's replica is eligible for failover, and the peer knows.
func (s State) Attached() bool { return s.attached }

// Settled returns the number of lease record changes that a second voter has acknowledged.
func (s State) Settled() uint64 { return s.settled }

// Verdict returns the lease core's explanation of its latest decision.
func (s State) Verdict() ha.Note { return s.verdict }

// Plan returns the permitted start that has not begun, or nil.
func (s State) Plan() *scheduler.Start { return s.plan }

// Machine returns the guest's QEMU process on this node, or nil.
func (s State) Machine() *Machine { return s.machine }

// Protector returns what replicates the machine, or nil while the guest is unprotected.
func (s State) Protector() *checkpoint.Protector { return s.protector }

// Replica returns the open replica of a peer's guest, or nil.
func (s State) Replica() *checkpoint.Replica { return s.replica }

// Probed reports whether the check for a previous agent's process is done.
func (s State) Probed() bool { return s.probed }

// Starting reports whether a start attempt is in progress.
func (s State) Starting() bool { return s.starting }

// HandlingExit reports whether QEMU has exited and the exit is still being handled.
func (s State) HandlingExit() bool { return s.handlingExit }

// Removed reports whether the guest was removed.
func (s State) Removed() bool { return s.removed }

// LeftCluster reports whether the guest was removed because this node left the cluster.
func (s State) LeftCluster() bool { return s.leftCluster }

// PlannedStop reports whether a switchover, restore or node shutdown suspends the restart policy.
func (s State) PlannedStop() bool { return s.plannedStop }

// MigratingOffline reports whether an offline migration blocks starts.
func (s State) MigratingOffline() bool { return s.migratingOffline }

// Failure returns why the guest is not running although it should, or "".
func (s State) Failure() string { return s.failure }

// Restarts returns the times of the automatic restarts.
func (s State) Restarts() []time.Time { return s.restarts }

// NoStartBefore returns the time before which the guest is not started.
func (s State) NoStartBefore() time.Time { return s.noStartBefore }

// Alarm returns the text of an active alarm about the guest, or "".
func (s State) Alarm() string { return s.alarm }

// StreamedFraction returns the fraction of the disks that an instant restore has streamed.
func (s State) StreamedFraction() float64 { return s.streamedFraction }

// Phase returns the replication state of the peer's replica.
func (s State) Phase() Phase { return s.phase }

// Reason returns the explanation of Phase.
func (s State) Reason() string { return s.reason }

// ResyncFailure returns why the resync keeps failing, or "".
func (s State) ResyncFailure() string { return s.resyncFailure }

// ReplicaDiffers reports whether an in-sync replica was found to differ and is not repaired yet.
func (s State) ReplicaDiffers() bool { return s.replicaDiffers }

// Verifying returns the replica verification in progress, or nil.
func (s State) Verifying() *model.Verification { return s.verifying }

// CompatCheck returns the result of the check whether the peer can resume the guest.
func (s State) CompatCheck() model.Trial { return s.compatCheck }

// Pace returns the pace of the guest's migration, or nil if there is none.
func (s State) Pace() *checkpoint.MigrationPace { return s.pace }

// Sequence returns the sequence number of the replica's newest checkpoint.
func (s State) Sequence() uint64 { return s.sequence }

// ImageSize returns the bytes that the replica's memory image occupies.
func (s State) ImageSize() int64 { return s.imageSize }

// MemoryLost reports whether a host reboot lost the replica's memory, so the guest can only boot.
func (s State) MemoryLost() bool { return s.memoryLost }

// Standby returns the status of the standby QEMU process on this node.
func (s State) Standby() records.Standby { return s.standby }

// Fallback returns the earlier state that the replica could roll back to.
func (s State) Fallback() records.Fallback { return s.fallback }

// MissingPrerequisites returns what this host is missing to run the guest, or "".
func (s State) MissingPrerequisites() string { return s.missingPrerequisites }
