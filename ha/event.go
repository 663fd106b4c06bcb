package ha

import "time"

// Event is an input to Step. A request carries an ID that is returned in exactly one Reply. A
// request with ID 0 gets no reply.
type Event interface{ event() }

// Tick reports the passing of time. The caller must send one at least every LeaseTiming.Tick.
type Tick struct{}

// ForgetGuest deletes a record on a Witness. The caller must know that neither node will use the guest's ID again,
// because a witness grants a lease for any guest that it does not know.
type ForgetGuest struct{ Guest GuestID }

// Received delivers a message. The caller must have verified the sender's identity.
type Received struct{ Message Message }

// PersistFailed reports that the caller could not execute a PersistGuestRecord, PersistCluster or EraseGuestRecord
// action, and dropped the remaining actions of that Step. It must be the very next event. The state
// machine undoes that Step and sends no message until the store works again.
type PersistFailed struct{ Err string }

// PeerLink reports that the connection to the peer came up or went down.
type PeerLink struct{ Up bool }

// WitnessLink reports that the connection to the witness came up or went down.
type WitnessLink struct{ Up bool }

// AddGuest makes this node the owner of a new guest. The caller sets Guest, Run and Level in
// Record, and the core fills in the rest.
//
// AddGuest can also re-create a guest's record that this node has lost. The caller then sets an
// Epoch above all earlier ones, and must be sure that no other node runs the guest or can take it
// over.
type AddGuest struct {
	ID     uint64
	Record GuestRecord
	// PeerIsRemoved says that an operator has shut the peer's host out for good, so that it will confirm nothing. The guest then
	// replaces a record of an earlier epoch that the peer owns, or that waits for the peer to hear of its removal.
	PeerIsRemoved bool
}

// RemoveGuest removes a guest that this node owns and that the caller has stopped. The removal is
// final only when the RecordChangeReplicated action reports that the peer or the witness knows of it. Until then,
// a failover could bring the guest back.
type RemoveGuest struct {
	ID    uint64
	Guest GuestID
}

// SetRun sets whether the user wants the guest running.
type SetRun struct {
	ID    uint64
	Guest GuestID
	Run   bool
}

// SetLevel sets a guest's protection level.
type SetLevel struct {
	ID    uint64
	Guest GuestID
	Level ProtectionLevel
}

// SetCluster changes the cluster configuration on one node. The peer learns of the change from
// heartbeats. The configuration's Gen must be higher than the current one. Replacing the peer is
// refused while any guest has an arbiter (tiebreaker); set ModeNone first.
type SetCluster struct {
	ID      uint64
	Cluster ClusterConfig
}

// ReplicaState is a report from the owner's replication engine about the standby's replica. Epoch
// is the owner's epoch.
//   - With InSync false, the engine asks for permission to acknowledge writes that the standby
//     lacks. It must wait for ReplicaMarkedOutdated before it does so.
//   - With InSync true, the standby has every write. From now on the engine acknowledges a write
//     only when the standby has it.
type ReplicaState struct {
	Guest  GuestID
	Epoch  uint64
	InSync bool
	// Request is returned in the answer, which may still be on its way when the engine reports again.
	Request uint64
}

// OutputGated is a report from the owner's agent about the guest's gate, which holds output back until the standby
// has the checkpoint that produced it.
//   - With Gated true, the closed gate is the guest's only way out, and the standby has committed a checkpoint that
//     was taken under it. The report lapses when the replica is outdated or the protection level is not ft.
//   - With Gated false, the agent asks for permission to open or bypass the gate. It must wait for the
//     OutputMayOpen with the same Request. A later OutputGated cancels the request.
type OutputGated struct {
	Guest   GuestID
	Epoch   uint64
	Gated   bool
	Request uint64
}

// PeerKernelSilent reports for how long the peer's kernel has answered no probe on any path. The caller repeats
// it every KernelProbeInterval from KernelSilenceReport on. The silence ends with For 0, or when the reports stop.
// A false report can cause a needless failover, but is safe.
type PeerKernelSilent struct{ For time.Duration }

// StandbyReplicaReport reports the state of the standby node's own replica. Ready means that the guest
// could be resumed from the replica now. Epoch and Sequence identify the last complete checkpoint;
// a failover requires that Epoch is the guest's current epoch. The caller must send the event again
// after every agent start.
type StandbyReplicaReport struct {
	Guest    GuestID
	Ready    bool
	Epoch    uint64
	Sequence uint64
}

// GuardEnforcesLease reports that the guard now enforces a lease deadline on a guest that used to run without
// one, or that the guest has no QEMU on this node. It answers the RenewLease action with the same
// non-zero Arm.
type GuardEnforcesLease struct {
	Guest                GuestID
	EnforcementRequestID uint64
}

// TakeOverCompleted answers TakeOver. It reports that the guest was resumed or booted from its replica or,
// if Run was false, that the replica became the guest's disk.
type TakeOverCompleted struct {
	Guest GuestID
	Epoch uint64
}

// Fenced answers Fence. OK may be set only if the device confirmed, after the Fence action was
// emitted, that the node is powered off.
type Fenced struct {
	ID  uint64
	OK  bool
	Err string
}

// Promote is an operator's request to run the guest on this node. With ConfirmPeerOff, the operator
// asserts that the peer is powered off and stays off until it can be reached again. AcceptOutdated
// allows a replica that is not ready or is known to lack writes.
type Promote struct {
	ID             uint64
	Guest          GuestID
	ConfirmPeerOff bool
	AcceptOutdated bool
}

// QueryStopped has the standby ask the witness about a stopped guest, without any claim. The answer shows in GuestStatus.Outdated.
type QueryStopped struct {
	ID    uint64
	Guest GuestID
}

// TakeOverStopped asks the standby to take a stopped guest over from an owner that is lost. It needs the same votes as a
// failover. The caller vouches that its replica of the given epoch is consistent and durable. After CodeConflict, a later
// request may succeed.
type TakeOverStopped struct {
	ID    uint64
	Guest GuestID
	Epoch uint64
}

// Switchover transfers ownership of a guest to the peer. The caller must have stopped the guest
// permanently on this node and revoked its guard's lease. The peer must have all of the guest's
// state: either a replica that is in sync, or the result of a completed migration (StateFullyMigrated).
//
// KeepsCopy says that this node's disks hold the guest's final state. The new epoch then begins with them as a
// replica that is in sync, if the peer has acknowledged a heartbeat.
type Switchover struct {
	ID                 uint64
	Guest              GuestID
	StateFullyMigrated bool
	KeepsCopy          bool
}

// Cede passes the right to take a guest over from its standby to the standby of its next seat, which has the
// third vote Arbiter. That node must have every acknowledged write. From now on, the caller completes no write without
// it, unless the replica is marked outdated. That also holds if the request fails. See succession.go.
type Cede struct {
	ID               uint64
	Guest            GuestID
	Standby, Arbiter NodeID
}

// EndCededSeat removes the record of a Succession, in the transaction that stores its AddSuccessor.
type EndCededSeat struct{ Guest GuestID }

// AddSuccessor adds the seat that follows a ceded one, under the ID Guest, on its owner or its standby.
type AddSuccessor struct {
	Guest GuestID
	Succession
}

func (Tick) event()                 {}
func (ForgetGuest) event()          {}
func (Received) event()             {}
func (PersistFailed) event()        {}
func (PeerLink) event()             {}
func (WitnessLink) event()          {}
func (AddGuest) event()             {}
func (RemoveGuest) event()          {}
func (SetRun) event()               {}
func (SetLevel) event()             {}
func (SetCluster) event()           {}
func (ReplicaState) event()         {}
func (OutputGated) event()          {}
func (PeerKernelSilent) event()     {}
func (StandbyReplicaReport) event() {}
func (GuardEnforcesLease) event()   {}
func (TakeOverCompleted) event()    {}
func (Fenced) event()               {}
func (Promote) event()              {}
func (TakeOverStopped) event()      {}
func (QueryStopped) event()         {}
func (Switchover) event()           {}
func (Cede) event()                 {}
func (EndCededSeat) event()         {}
func (AddSuccessor) event()         {}

// requestID returns the ID of a request, or 0 if the event is not a request.
func requestID(ev Event) uint64 {
	switch e := ev.(type) {
	case AddGuest:
		return e.ID
	case RemoveGuest:
		return e.ID
	case SetRun:
		return e.ID
	case SetLevel:
		return e.ID
	case SetCluster:
		return e.ID
	case Promote:
		return e.ID
	case TakeOverStopped:
		return e.ID
	case QueryStopped:
		return e.ID
	case Switchover:
		return e.ID
	case Cede:
		return e.ID
	}
	return 0
}

// needsReplay reports whether the event must be handled again if storing its result fails. That
// applies to the events that the caller sends only once.
func needsReplay(ev Event) bool {
	switch ev.(type) {
	case ReplicaState, OutputGated, StandbyReplicaReport, GuardEnforcesLease, TakeOverCompleted, Fenced, PeerLink, WitnessLink:
		return true
	}
	return false
}
