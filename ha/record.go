package ha

import "time"

// NodeID identifies a voter: a node or the witness. A witness that has lost its state must return
// under a new ID, never the old one.
type NodeID string

// GuestID is a guest's UUID. It is never reused for another guest.
type GuestID string

// ProtectionLevel is the protection level that the user requested.
type ProtectionLevel string

// Protection levels.
const (
	LevelNone    ProtectionLevel = "none"
	LevelRestart ProtectionLevel = "restart"
	LevelResume  ProtectionLevel = "resume"
	LevelFT      ProtectionLevel = "ft"
)

// GuestRecord is the durable state that a voter (a node or the witness) keeps for one guest. Only the
// owner changes it, numbering each change in Rev, and the other voters copy it. (Epoch, Rev) orders
// all versions of a record, so a delayed message can never undo a newer change.
type GuestRecord struct {
	Guest GuestID
	Epoch uint64 // increases by one with every change of owner
	Rev   uint64 // increases with every change by the owner within an epoch
	Owner NodeID // the only node that may run the guest
	// Standby is the node that holds the replica. No other node may take the guest over.
	Standby NodeID
	// Arbiter is the tiebreaker whose vote the standby needs for a failover: a witness, the standby
	// itself (ModePreferredNode) or FencingTiebreakerID. If it is empty, the owner runs without a lease and the guest
	// cannot fail over automatically.
	Arbiter  NodeID
	Run      bool // the user wants the guest running
	Level    ProtectionLevel
	Outdated bool // the standby's replica lacks writes; set until the owner clears it
	Gone     bool // the guest was removed; the record remains as a tombstone until every voter has stored it
	// Lease is how long the owner may run the guest after each renewal. Zero means the default,
	// LeaseTiming.Lease. See lease.go.
	Lease time.Duration `msgpack:",omitempty"`
	// Gated allows a fast failover: no output leaves the guest before the standby has the checkpoint that
	// produced it. A voter forgets it when it starts. See fast.go.
	Gated bool `msgpack:",omitempty"`
	// NextStandby and NextArbiter are the voters of the guest's next seat, once the owner has ceded this one. See succession.go.
	NextStandby NodeID `msgpack:",omitempty"`
	NextArbiter NodeID `msgpack:",omitempty"`

	// The remaining fields are local to the voter that stores the record, and are never sent.

	// Promised is the epoch at which this standby has asked the witness to make it the owner, or 0.
	// Until the witness answers, the standby acknowledges no lease for a lower epoch.
	Promised uint64
	// PromisedEarly marks Promised as part of a fast failover: leases of this standby may still have been valid.
	PromisedEarly bool `msgpack:",omitempty"`
	// Bound is the tiebreaker from which the owner currently needs leases. It normally equals
	// Arbiter. When the owner removes Arbiter, Bound keeps the old value until the peer or the
	// witness has stored the removal, because a failover is possible until then.
	Bound NodeID
	// Taking is set until this owner has finished resuming the guest from its replica.
	Taking bool
	// Handed is set on the former owner after a switchover. It announces the switchover in every
	// heartbeat until the new owner acknowledges one. Only this announcement tells the new owner
	// that the guest has stopped; news from the witness makes it wait for the old leases to expire.
	Handed bool
	// Alone is set on the owner, in ModeFence, once the standby cannot take the guest over: its
	// replica is outdated, and it has either recorded that or been fenced since. After a restart,
	// the owner may then run the guest without waiting for the peer.
	Alone bool
}

// FencingTiebreakerID is the value of GuestRecord.Arbiter in ModeFence, where the deciding vote is a device's
// confirmation that the owner is powered off.
const FencingTiebreakerID NodeID = "!fence"

// shared returns the record without its local fields, as it is sent to other voters.
func (r GuestRecord) shared() GuestRecord {
	r.Promised, r.PromisedEarly, r.Bound, r.Taking, r.Handed, r.Alone = 0, false, "", false, false, false
	return r
}

func (r GuestRecord) newerThan(o GuestRecord) bool {
	return r.Epoch > o.Epoch || (r.Epoch == o.Epoch && r.Rev > o.Rev)
}

// TiebreakerMode selects the cluster's tiebreaker.
type TiebreakerMode string

// Cluster modes.
const (
	ModeNone          TiebreakerMode = "none"    // no tiebreaker: detect and alert, but never fail over
	ModeWitness       TiebreakerMode = "witness" // a witness on a third machine
	ModeFence         TiebreakerMode = "fence"   // a fencing device that confirms that the owner is off
	ModePreferredNode TiebreakerMode = "bias"    // one of the two nodes, chosen in advance, is the tiebreaker
)

// ClusterConfig is the configuration that both nodes share. Heartbeats carry it, and the newer
// version, ordered by (Gen, By), wins.
type ClusterConfig struct {
	Gen     uint64 // increases with every change
	By      NodeID // the node that made the change
	Nodes   [2]NodeID
	Mode    TiebreakerMode
	Witness NodeID // the witness to use in ModeWitness
	Bias    NodeID // in ModePreferredNode: the preferred node, which alone takes guests over
	// FenceDelay is how much longer one node waits than the other before fencing in ModeFence, so
	// that a network partition does not end with both nodes powered off. It should be longer than a
	// fence operation takes.
	FenceDelay time.Duration
	// Lease is the lease length. Zero means LeaseTiming.Lease.
	Lease time.Duration `msgpack:",omitempty"`
}

// newerThan reports whether configuration c supersedes o. Of two copies of the same change, the one
// with the longer Lease wins, because a node of an older release forwards configurations without
// the Lease field.
func (c ClusterConfig) newerThan(o ClusterConfig) bool {
	if c.Gen != o.Gen {
		return c.Gen > o.Gen
	}
	return c.By > o.By || (c.By == o.By && c.Lease > o.Lease)
}

func (c ClusterConfig) has(n NodeID) bool { return n != "" && (c.Nodes[0] == n || c.Nodes[1] == n) }

func (c ClusterConfig) peerOf(self NodeID) NodeID {
	if c.Nodes[0] == self {
		return c.Nodes[1]
	}
	if c.Nodes[1] == self {
		return c.Nodes[0]
	}
	return ""
}

// witness returns the witness in use, or "" if there is none.
func (c ClusterConfig) witness() NodeID {
	if c.Mode != ModeWitness || c.Nodes[0] == "" || c.Nodes[1] == "" {
		return ""
	}
	return c.Witness
}

// arbiter returns the tiebreaker that the guests of the given owner need, or "" if there is none.
func (c ClusterConfig) arbiter(owner NodeID) NodeID {
	switch {
	case c.Nodes[0] == "" || c.Nodes[1] == "":
		return ""
	case c.Mode == ModeFence:
		return FencingTiebreakerID
	case c.Mode == ModePreferredNode && owner != c.Bias:
		return c.Bias
	}
	return c.witness()
}
