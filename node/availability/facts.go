package availability

import "time"

const (
	// Resolution is the time between two looks at a guest.
	Resolution = time.Second
	// RestateInterval is how often a watch repeats a state that has not changed, so that older facts are not needed.
	RestateInterval = 7 * 24 * time.Hour
	// Lookback is how long before a report's beginning its facts must begin.
	Lookback = RestateInterval + 24*time.Hour
)

// State is what a guest's owner has seen of it. The values are stored.
type State string

// Values of State.
const (
	Protected   State = "protected"   // it runs, and would survive any single failure
	Unprotected State = "unprotected" // it runs, and would not
	Planned     State = "planned"     // a command keeps it from running
	Down        State = "down"        // it should run, and a failure keeps it from that
	Crashed     State = "crashed"     // it has failed, and its restart policy leaves it stopped
	Unknown     State = "unknown"

	// These count as planned or as down, depending on what has come before.
	Stopped  State = "stopped"  // it is not meant to run
	Starting State = "starting" // it is about to run
	Arriving State = "arriving" // it is about to run, after its former owner has handed it over

	// These end a host's observation.
	Left    State = "left" // another host owns it
	Removed State = "removed"
)

// IsUp reports whether the guest runs.
func (s State) IsUp() bool { return s == Protected || s == Unprotected }

// Watch is a time in which one agent has observed its guests without a break. Of several with one ID, the longest counts.
type Watch struct {
	ID    uint64 `msgpack:"id"`
	Node  string `msgpack:"node"`
	Boot  string `msgpack:"boot"` // the host's boot ID
	From  int64  `msgpack:"from"`
	Until int64  `msgpack:"until"`
	// IsClosed says that the agent has ended the watch itself, so that its guests may have gone on.
	IsClosed bool `msgpack:"closed,omitempty"`

	// FromUptime and UntilUptime are From and Until by the host's boot clock, which nobody can set.
	FromUptime  int64 `msgpack:"from_uptime,omitempty"`
	UntilUptime int64 `msgpack:"until_uptime,omitempty"`
	// IsEndedByStep says that the host's clock was set, which has ended the watch.
	IsEndedByStep bool `msgpack:"step,omitempty"`
	// IsConfirmed and IsDisputed say that another host's clock has agreed with this host's, and that one has not.
	IsConfirmed bool `msgpack:"confirmed,omitempty"`
	IsDisputed  bool `msgpack:"disputed,omitempty"`
}

// Extends reports whether w is a later form of another watch with the same ID.
func (w Watch) Extends(other Watch) bool {
	return w.Until > other.Until || (w.Until == other.Until && w.IsClosed && !other.IsClosed)
}

// Change is a new state of a guest.
type Change struct {
	Guest   string `msgpack:"g"` // UUID
	Name    string `msgpack:"n"`
	Created int64  `msgpack:"c"`
	Watch   uint64 `msgpack:"w"`
	Number  uint64 `msgpack:"i"` // counts the guest's changes in the watch, which shows if one is missing
	Time    int64  `msgpack:"t"`
	Epoch   uint64 `msgpack:"e"`
	State   State  `msgpack:"s"`
	IsNew   bool   `msgpack:"new,omitempty"` // the guest's creation has just ended
}

// Takeover is a change of a running guest's owner that was no migration. A second one with the same epoch adds the outcome.
type Takeover struct {
	Guest       string  `msgpack:"guest"`
	Epoch       uint64  `msgpack:"epoch"`
	Time        int64   `msgpack:"time"`
	From        string  `msgpack:"from"`
	To          string  `msgpack:"to"`
	Cause       string  `msgpack:"cause"`
	LastContact int64   `msgpack:"last_contact,omitempty"` // when To has last heard from From, or 0
	Lost        Loss    `msgpack:"lost,omitempty"`         // empty until the guest runs
	LostSeconds float64 `msgpack:"lost_seconds,omitempty"`
}

// Values of Takeover.Cause.
const (
	CauseFailure = "failure"
	CauseManual  = "manual"
	CauseDrill   = "drill"
)

// Loss says what a failover has cost a guest.
type Loss string

// Values of Loss.
const (
	LostNothing    Loss = "nothing"    // it resumed, and no client had seen anything newer
	LostCheckpoint Loss = "checkpoint" // it resumed without what it had done since its last checkpoint
	LostMemory     Loss = "memory"     // it booted with every flushed write
	LostWrites     Loss = "writes"     // it booted, and its disks may lack writes
	LostUnknown    Loss = "unknown"    // it has not been seen to run again
)

// Backup is a backup that was stored, or a restore test.
type Backup struct {
	Guest     string `msgpack:"guest"`
	TimeMS    int64  `msgpack:"time_ms"`
	IsTest    bool   `msgpack:"test,omitempty"`
	HasFailed bool   `msgpack:"failed,omitempty"`
}

// Guest is a guest that exists now.
type Guest struct {
	UUID, Name string
	Created    int64
}

// Facts are what a report is computed from.
type Facts struct {
	Guests    []Guest
	Watches   []Watch
	Changes   []Change
	Takeovers []Takeover
	Backups   []Backup
}
