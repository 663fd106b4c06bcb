package records

import "time"

// Standby is what people see of the QEMU that waits to take a guest over, on both nodes.
type Standby struct {
	State  string `msgpack:"state"` // api.StandbyReady and others; empty: not looked yet
	Reason string `msgpack:"reason"`
}

// StandbyFailed begins the Reason of a standby whose QEMU does not start. 74ae0454 sends it too.
const StandbyFailed = "it could not start"

func (s Standby) String() string {
	if s.Reason == "" {
		return "it was not ready"
	}
	return s.Reason
}

// Fallback is what a takeover of a replica would begin from although it lacks
// writes: only an operator orders that. The standby finds it out and tells it the
// owner.
type Fallback struct {
	To    string    `msgpack:"to"` // api.FallbackCheckpoint and others; empty: the replica is whole, and followed
	Time  time.Time `msgpack:"time"`
	Bytes int64     `msgpack:"bytes"` // that keeping it takes
	// Unflushed: the host lost power, or crashed, while the disks were written to.
	Unflushed bool `msgpack:"unflushed,omitempty"`
}

// Kept are a guest's disks as this node wrote them last before another
// took over; they may hold writes that nobody else has.
type Kept struct {
	Epoch uint64    `msgpack:"epoch"`
	Path  string    `msgpack:"path"`
	Bytes int64     `msgpack:"bytes"` // that they take
	Since time.Time `msgpack:"since"`
	// Whole: the node that took over had every acknowledged write. What it lacks is what
	// any takeover loses.
	Whole bool `msgpack:"whole,omitempty"`
	// Blocks and Inexact are described in api.Kept.
	Blocks  bool `msgpack:"blocks,omitempty"`
	Inexact bool `msgpack:"inexact,omitempty"`
}
