package api

import "vmctl/node/model"

// Time is a time.Time that is encoded in JSON as RFC 3339 with milliseconds.
type Time = model.Time

// Event is one entry of the event log.
type Event = model.Event

// EventFilter selects events.
type EventFilter = model.EventFilter

// Alarm is a problem that stays active until its cause is resolved.
type Alarm = model.Alarm

// MemberState says whether a node is in service, in maintenance or shut down, as the node itself
// announced.
type MemberState = model.MemberState

// Values of MemberState.
const (
	MemberInService   = model.MemberInService
	MemberMaintenance = model.MemberMaintenance
	MemberDown        = model.MemberDown
)

// QEMUCompatCheck is the result of the compatibility check, which tests whether the partner's QEMU can load the
// guest's machine state.
type QEMUCompatCheck = model.Trial

// Values of QEMUCompatCheck.State.
const (
	TrialUnknown = model.TrialUnknown
	TrialLoads   = model.TrialLoads
	TrialRefused = model.TrialRefused
)

// ReplicaVerification is the progress or result of comparing a guest's replica with the owner's copy.
type ReplicaVerification = model.Verification

// Values of ReplicaVerification.State.
const (
	VerifyComparing = model.VerifyComparing
	VerifyRepairing = model.VerifyRepairing
	VerifyEqual     = model.VerifyEqual
	VerifyRepaired  = model.VerifyRepaired
)

// Values of Replica.Standby.
const (
	StandbyReady    = model.StandbyReady
	StandbyStarting = model.StandbyStarting
	StandbyOff      = model.StandbyOff
)

// Values of ReplicaFallbackState.To, the kind of older guest state from which a manual failover could start.
const (
	FallbackCheckpoint = model.FallbackCheckpoint
	FallbackDisks      = model.FallbackDisks
	FallbackNothing    = model.FallbackNothing
)

// GuestRemovalResult lists the files that removing a guest deleted and the files that it left in place.
type GuestRemovalResult = model.Removal

// RemovedGuestFile is a file or directory of a removed guest.
type RemovedGuestFile = model.RemovalFile
