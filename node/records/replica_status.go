package records

import "time"

// StandbyStatus is the status of the QEMU that waits to take over a guest. Owner and partner show it to
// users.
type StandbyStatus struct {
	State  string `msgpack:"state"` // such as model.StandbyReady; empty if not checked yet
	Reason string `msgpack:"reason"`
}

// StandbyFailed is the prefix of StandbyStatus.Reason if the standby's QEMU does not start. The
// owner matches this text, and older releases send it too, so it must not change.
const StandbyFailed = "it could not start"

func (s StandbyStatus) String() string {
	if s.Reason == "" {
		return "it was not ready"
	}
	return s.Reason
}

// ReplicaRecoveryPoint is the earlier state from which a guest would start if an operator promoted
// its out-of-sync replica. Such a replica is never promoted automatically. The secondary determines
// the state and reports it to the primary.
type ReplicaRecoveryPoint struct {
	To    string    `msgpack:"to"` // such as model.FallbackCheckpoint; empty if the replica is in sync
	Time  time.Time `msgpack:"time"`
	Bytes int64     `msgpack:"bytes"` // space used to retain this state
	// Unflushed is set if the host crashed or lost power while the disks were being written.
	Unflushed bool `msgpack:"unflushed,omitempty"`
}

// DivergedDisks are a guest's disks as this node last wrote them before a failover. They may hold
// writes that no other node has.
type DivergedDisks struct {
	Epoch uint64    `msgpack:"epoch"`
	Path  string    `msgpack:"path"`
	Bytes int64     `msgpack:"bytes"` // space used
	Since time.Time `msgpack:"since"`
	// ReplicaComplete is set if the node that took over had every acknowledged write, so that the failover
	// lost no more than the guest's protection level allows.
	ReplicaComplete bool `msgpack:"whole,omitempty"`
	// Blocks is set if the disks are not a full copy, but only the blocks that differ from this
	// node's replica. Inexact is set if the replica has since changed without its old blocks being
	// saved, so the disks cannot be rebuilt exactly. See api.DivergedDisks.
	Blocks  bool `msgpack:"blocks,omitempty"`
	Inexact bool `msgpack:"inexact,omitempty"`
}
