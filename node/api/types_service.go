package api

// NotifyTarget is one target of notifications, with its delivery statistics.
type NotifyTarget struct {
	Target    string `json:"target"`
	Delivered int    `json:"delivered"` // since the agent was started
	Waiting   int    `json:"waiting"`
	Lost      int    `json:"lost"` // refused, or pushed out of a full queue
	Failing   *Time  `json:"failing_since,omitempty"`
	Error     string `json:"error,omitempty"`
}

// NotifyTest is the result of a test notification to one target.
type NotifyTest struct {
	Target string  `json:"target"`
	OK     bool    `json:"ok"`
	Millis float64 `json:"took_ms"`
	Error  string  `json:"error,omitempty"`
}

// States of guests that were moved to the peer and do not run there.
const (
	MovedStarting = "starting"
	MovedStopped  = "stopped" // nobody wants them to run
)

// Shutdown says what happened to the guests of a node that was shut down.
type Shutdown struct {
	Node    string   `json:"node"`
	Moved   []string `json:"moved"`
	Stopped []Stay   `json:"stopped"` // how, and why they were not moved
	Stay    []Stay   `json:"stay"`    // they could not be stopped

	MovedStates map[string]string `json:"moved_states,omitempty"` // of the moved guests that do not run on the peer
}

// Maintenance says what happened to the guests of a node when its maintenance was
// switched on or off.
type Maintenance struct {
	Node  string   `json:"node"`
	On    bool     `json:"on"`
	Moved []string `json:"moved"`
	Stay  []Stay   `json:"stay"`

	Stopped []Stay `json:"stopped,omitempty"` // guests that do not run, and were not moved

	MovedStates map[string]string `json:"moved_states,omitempty"` // of the moved guests that do not run on the peer
}

// Emptying is how far a node is that is emptied of its guests, for maintenance or to be
// shut down; the zero Emptying: it is not.
type Emptying struct {
	Guests int         `json:"guests"` // that there were
	Done   int         `json:"done"`   // of them that were moved, or stay
	Moving []Migration `json:"moving"` // those under way
}

// Stay is a guest that could not be moved, and why.
type Stay struct {
	VM     string `json:"vm"`
	Reason string `json:"reason"`
}

// Unregistered is a directory with the files of a guest that this node does not know.
type Unregistered struct {
	UUID    string `json:"uuid"`
	Name    string `json:"name"` // empty: it does not say
	Path    string `json:"path"`
	Problem string `json:"problem,omitempty"` // why no guest can be made of it as it is
	Left    bool   `json:"left,omitempty"`    // this node left the guest to another one on purpose
}

// Registration says how a guest is taken back.
type Registration struct {
	Name           string `json:"name,omitempty"` // a new one
	ConfirmPeerOff bool   `json:"confirm_peer_off,omitempty"`
}

// Kept are old disks of a guest, as a former owner wrote them last before the other
// node took the guest over. They may contain writes that the new owner never received.
type Kept struct {
	Node  string `json:"node"`
	Epoch uint64 `json:"epoch"`
	Path  string `json:"path"` // on that node
	Bytes int64  `json:"bytes"`
	Since Time   `json:"since"`
	// ReplicaComplete: the node that took over had every acknowledged write.
	ReplicaComplete bool `json:"replica_complete"`
	// Blocks is set if disks are kept as the blocks in which they differ from the replica. An
	// export turns them into images.
	Blocks bool `json:"blocks,omitempty"`
	// Inexact is set if the blocks no longer follow the replica: an export has the current
	// content of the blocks that were written since.
	Inexact bool `json:"inexact,omitempty"`
}
