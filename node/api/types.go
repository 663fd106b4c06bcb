package api

import "time"

// Time is RFC 3339 with milliseconds in JSON.
type Time struct{ time.Time }

const timeLayout = "2006-01-02T15:04:05.000Z07:00"

// MarshalText implements encoding.TextMarshaler.
func (t Time) MarshalText() ([]byte, error) { return []byte(t.UTC().Format(timeLayout)), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (t *Time) UnmarshalText(text []byte) (err error) {
	t.Time, err = time.Parse(time.RFC3339, string(text))
	return err
}

// MarshalJSON keeps the embedded time's own encoding out of the way.
func (t Time) MarshalJSON() ([]byte, error) {
	text, err := t.MarshalText()
	return append(append([]byte{'"'}, text...), '"'), err
}

// UnmarshalJSON is the inverse of MarshalJSON.
func (t *Time) UnmarshalJSON(data []byte) error {
	if len(data) < 2 || data[0] != '"' {
		return Errorf(Usage, "not a time: %s", data)
	}
	return t.UnmarshalText(data[1 : len(data)-1])
}

// Words of VM.State beside those of QEMU.
const (
	StateFrozen  = "frozen"
	StateUnknown = "unknown"
)

// VM is what `vmctl vm show` prints. State uses QEMU's run-state words, plus
// "stopped", "frozen" (its lease has run out) and "unknown" (its owner cannot
// be asked).
type VM struct {
	Name       string      `json:"name"`
	UUID       string      `json:"uuid"`
	State      string      `json:"state"`
	Reason     string      `json:"reason,omitempty"` // why the state is what it is
	Owner      string      `json:"owner"`
	Epoch      uint64      `json:"epoch"`
	Node       string      `json:"node"` // the node that answers
	Run        bool        `json:"run"`  // wanted to be running
	Protection Protection  `json:"protection"`
	RPOSeconds *float64    `json:"rpo_seconds"` // age of the newest checkpoint on the peer; null without one
	Checkpoint *Checkpoint `json:"checkpoint"`
	Replica    *Replica    `json:"replica"`
	Lease      *Lease      `json:"lease"`
	GuestAgent *GuestAgent `json:"guest_agent,omitempty"` // null: not running, or no port for one
	PID        int         `json:"pid"`
	QMPSocket  string      `json:"qmp_socket"`
	SerialLog  string      `json:"serial_log"`
	VNCSocket  string      `json:"vnc_socket,omitempty"` // of its screen on its owner; empty: none, or not running
	CPUs       int         `json:"cpus"`
	Memory     string      `json:"memory"`
	Restarts   int         `json:"restarts"`
	Spec       any         `json:"spec,omitempty"`
	// Booted is set if the running QEMU is known to have booted the guest, and not resumed it.
	Booted bool `json:"booted,omitempty"`
	// CPUModel is the spec's CPU model in short, with the name of its level.
	CPUModel string    `json:"cpu_model,omitempty"`
	Home     string    `json:"home,omitempty"` // the node its user placed it on
	Recovery *Recovery `json:"recovery,omitempty"`
	Warnings []string  `json:"warnings,omitempty"` // about what was just done
	Arriving *Arriving `json:"arriving,omitempty"` // its memory, after a migration; null: all of it is here
	Filling  *Filling  `json:"filling,omitempty"`  // its disks, from a backup; null: all is here
	// Promote is how a user can have it run here; left out unless only a user can decide that.
	Promote *Promotion `json:"promote,omitempty"`

	Disks     []DiskFile `json:"disks,omitempty"`     // on its owner
	Addresses []string   `json:"addresses,omitempty"` // of the running guest, as far as they are known; the first is the one to use

	Kept   []Kept       `json:"kept,omitempty"`   // disks that former owners wrote last
	Backup *GuestBackup `json:"backup,omitempty"` // left out if it was never backed up

	// Verified is the last verification of its replica by this owner.
	Verified *Verification `json:"verified,omitempty"`
}

// DiskFile is where a disk of a guest is.
type DiskFile struct {
	Name   string `json:"name"`
	Path   string `json:"path"`
	Format string `json:"format"`
	// Displaced: the disk was given with path=, and is not in that file.
	Displaced bool `json:"displaced,omitempty"`
	// Returning: the disk is being copied back to that file.
	Returning bool `json:"returning,omitempty"`
}

// Filling are disks of a guest that runs before all of them has come from a backup.
type Filling struct {
	Place    string  `json:"place"`
	Backup   string  `json:"backup"`   // its ID
	Progress float64 `json:"progress"` // 0 to 1
	// Protection is the level that the guest has again when all is here; empty: none.
	Protection string `json:"protection,omitempty"`
}

// Arriving is the memory of a guest that runs before all of it has come.
type Arriving struct {
	From     string  `json:"from"`     // the node that has the rest
	Progress float64 `json:"progress"` // 0 to 1
}

// Recovery says how far the start of a guest on this node is, or its move back home.
// State is one of idle, waiting, starting, running, retrying, failed, left.
type Recovery struct {
	State  string `json:"state"`
	Reason string `json:"reason,omitempty"`
}

// Protection says how a guest is protected.
type Protection struct {
	Level           string  `json:"level"`
	Now             string  `json:"now,omitempty"` // the level that holds now, as the owner says
	IntervalSeconds float64 `json:"interval_seconds"`
	ResyncRate      int64   `json:"resync_rate,omitempty"` // bytes a second; 0: no bound
	Degraded        string  `json:"degraded,omitempty"`    // with level ft: run or hold
	// LatencySeconds is how long output may be held at the median, with level ft.
	LatencySeconds float64 `json:"latency_seconds,omitempty"`
	// MaxSlowdown is for how much of its time, in percent, the guest may stand still for that.
	MaxSlowdown float64 `json:"max_slowdown,omitempty"`
	Output      *Output `json:"output,omitempty"` // of a running guest with level ft
	// DirtyTracking is how the checkpoints of a running guest find its dirty pages: uffd-async,
	// uffd-sync or hashing. DirtyTrackingReason says why it is hashing.
	DirtyTracking       string `json:"dirty_tracking,omitempty"`
	DirtyTrackingReason string `json:"dirty_tracking_reason,omitempty"`
	// BufferBytes is the memory that the owner's buffer of dirty pages takes.
	BufferBytes int64 `json:"buffer_bytes,omitempty"`
	// Strain says why checkpoints come less often than asked, or throttle the guest.
	Strain string `json:"strain,omitempty"`
}

// Resumes says whether the other node continues the guest, with its memory.
func (p Protection) Resumes() bool { return p.Level == "resume" || p.Level == "ft" }

// Output is how long what a guest sent lately was held, until the peer had it.
type Output struct {
	MedianMS float64 `json:"median_ms"`
	P99MS    float64 `json:"p99_ms"`

	DroppedBytes int64 `json:"dropped_bytes,omitempty"` // that found no room to wait
}

// Checkpoint describes the newest one that the peer has committed.
type Checkpoint struct {
	Epoch    uint64  `json:"epoch"`
	Sequence uint64  `json:"sequence"`
	Time     Time    `json:"time"`
	PauseMS  float64 `json:"pause_ms"`
	Bytes    int64   `json:"bytes"`
}

// Replica describes the peer's copy. State is one of none, connecting,
// resync, synced, outdated.
type Replica struct {
	Node           string  `json:"node"`
	State          string  `json:"state"`
	Reason         string  `json:"reason,omitempty"`
	SyncedSequence uint64  `json:"synced_sequence"`
	Progress       float64 `json:"progress"` // of a resync, 0 to 1
	// RemainingSeconds is an estimate of how long the resync still takes. It is left
	// out if there is none.
	RemainingSeconds float64 `json:"remaining_seconds,omitempty"`
	Trial            *Trial  `json:"trial,omitempty"` // with protection resume, as the owner says
	// Standby says whether a standby QEMU is ready on that node. Empty means unknown:
	// the node may run an older version.
	Standby       string        `json:"standby,omitempty"`
	StandbyReason string        `json:"standby_reason,omitempty"` // why there is none
	Resync        *Resync       `json:"resync,omitempty"`         // of the disks
	ActivityLog   *ActivityLog  `json:"activity_log,omitempty"`
	Verifying     *Verification `json:"verifying,omitempty"` // the verification under way
	// Lacks is what that node lacks to run the guest, such as a bridge: until it has it,
	// the guest cannot be taken over.
	Lacks string `json:"lacks,omitempty"`

	Fallback *Fallback `json:"fallback,omitempty"` // left out when it is in sync
}

// Kinds of a Resync.
const (
	ResyncFull    = "full"    // everything is compared
	ResyncPartial = "partial" // only data that changed while the replica was not reachable
)

// Resync describes the current or the last resync of the replica's disks. DirtyBytes is
// how much may differ now; it is also valid while the peer is away.
type Resync struct {
	Kind          string `json:"kind,omitempty"`
	TotalBytes    int64  `json:"total_bytes"`
	ComparedBytes int64  `json:"compared_bytes"`
	SentBytes     int64  `json:"sent_bytes"`
	DirtyBytes    int64  `json:"dirty_bytes"`
	// HoleBytes is the part of ComparedBytes that is a hole on both nodes, and was not read.
	HoleBytes      int64  `json:"hole_bytes,omitempty"`
	BytesPerSecond int64  `json:"bytes_per_second,omitempty"` // while it runs
	Reason         string `json:"reason,omitempty"`           // why whole disks are compared
}

// ActivityLog bounds the resync after a crash of the owner: at most HotBytes are compared, and
// what was written recently.
type ActivityLog struct {
	HotBytes   int64  `json:"hot_bytes"`
	LimitBytes int64  `json:"limit_bytes"`
	Reason     string `json:"reason,omitempty"` // why there is no log at present
}

// Values of Replica.Standby.
const (
	StandbyReady    = "ready"
	StandbyStarting = "starting"
	StandbyOff      = "off"
)

// Lease is the permission to run.
type Lease struct {
	Required         bool    `json:"required"`
	RemainingSeconds float64 `json:"remaining_seconds"` // below zero: expired
}

// Node describes this node.
type Node struct {
	Name        string  `json:"name"`
	Version     string  `json:"version"`
	PID         int     `json:"pid"`
	Started     Time    `json:"started"`
	Listen      string  `json:"listen"`
	Accel       string  `json:"accel"`
	QEMU        string  `json:"qemu"`
	CPUs        int     `json:"cpus"`
	MemoryBytes int64   `json:"memory_bytes"`
	Maintenance bool    `json:"maintenance"`
	Guests      int     `json:"guests"`
	Alarms      []Alarm `json:"alarms"`
	Watchdog    string  `json:"watchdog,omitempty"` // the device that resets this host
	// WatchdogLeaseSeconds is the shortest lease with which that device resets the host in time.
	WatchdogLeaseSeconds float64 `json:"watchdog_lease_seconds,omitempty"`

	Notify []NotifyTarget `json:"notify,omitempty"` // who hears of events and alarms
}

// Alarm is a problem that lasts until somebody or something solves it.
type Alarm struct {
	Kind  string `json:"kind"`
	VM    string `json:"vm,omitempty"`
	Text  string `json:"text"`
	Since Time   `json:"since"`
}

// Cluster describes the cluster this node is in.
type Cluster struct {
	Name    string   `json:"name"`
	ID      string   `json:"id"`
	Mode    string   `json:"mode"` // witness, fence, bias or none
	Bias    string   `json:"bias,omitempty"`
	Self    string   `json:"self"`
	Members []Member `json:"members"`
	Witness *Witness `json:"witness"`

	FenceDelaySeconds float64 `json:"fence_delay_seconds,omitempty"`

	LeaseSeconds float64 `json:"lease_seconds"`
	// TakeoverSeconds is how long a node must be silent before its guests are taken
	// over. While the lease changes it is that of the longer one.
	TakeoverSeconds float64 `json:"takeover_seconds"`
}

// LeaseChange is a request to change how long a lease lasts.
type LeaseChange struct {
	Seconds float64 `json:"lease_seconds"`
}

// ModeChange is a request to change the third vote.
type ModeChange struct {
	Mode         string  `json:"mode"`
	Bias         string  `json:"bias,omitempty"`
	DelaySeconds float64 `json:"fence_delay_seconds,omitempty"`
}

// FenceCheck is what the fencing device of a node reports about the other node.
type FenceCheck struct {
	Node  string `json:"node"`
	Agent string `json:"agent"`
	Peer  string `json:"peer"`
	Power string `json:"power"` // on or off
}

// Member is one node of a cluster.
type Member struct {
	Name      string   `json:"name"`
	Addr      string   `json:"addr"`
	Reachable bool     `json:"reachable"`
	SeenAgo   *float64 `json:"seen_seconds_ago"`
	// CPUs and MemoryBytes are what the node has for guests; 0 means unknown. Needed...
	// is what it would need if the other node failed. Fits says whether it has enough;
	// null means unknown.
	CPUs        int   `json:"cpus"`
	MemoryBytes int64 `json:"memory_bytes"`
	NeededCPUs  int   `json:"needed_cpus"`
	NeededBytes int64 `json:"needed_bytes"`
	Fits        *bool `json:"fits"`
	// FileBytes is the size of the tmpfs for guest memory; 0 means unknown.
	// NeededFileBytes is how much of it the node would need if the other node failed.
	FileBytes       int64 `json:"file_bytes"`
	NeededFileBytes int64 `json:"needed_file_bytes"`

	State MemberState `json:"state,omitempty"` // of the peer, as the peer last announced it
}

// MemberState is what a node announced.
type MemberState string

// The states of members.
const (
	MemberInService   MemberState = ""
	MemberMaintenance MemberState = "maintenance"
	MemberDown        MemberState = "down" // it was shut down on purpose
)

// Witness is the third voter.
type Witness struct {
	Name      string   `json:"name"`
	Addr      string   `json:"addr"`
	Reachable bool     `json:"reachable"`
	SeenAgo   *float64 `json:"seen_seconds_ago"`
}

// Token admits one node, or enrols one cluster with a witness.
type Token struct {
	Token   string `json:"token"`
	Expires Time   `json:"expires"`
}

// Event is one line of the event log.
type Event struct {
	Sequence uint64            `json:"sequence"`
	Time     Time              `json:"time"`
	Node     string            `json:"node"`
	Kind     string            `json:"kind"`
	VM       string            `json:"vm,omitempty"`
	Severity string            `json:"severity"` // info, warning, alarm
	Message  string            `json:"message"`
	Detail   map[string]string `json:"detail,omitempty"`
}

// Why explains a guest's place: the standing verdict and how it came about.
type Why struct {
	VM      string `json:"vm"`
	Verdict string `json:"verdict"`
	Reason  string `json:"reason"`
	// Recovery is what the node that owns it does about its start, or its way home.
	Recovery  *Recovery `json:"recovery,omitempty"`
	Isolation string    `json:"isolation,omitempty"` // what happens to it when its lease ends
	Fallback  *Fallback `json:"fallback,omitempty"`  // what it would begin from if the peer were promoted by hand
	// Promote is how a user can have it run on this node; left out unless only a user can decide that.
	Promote *Promotion `json:"promote,omitempty"`
	History []Event    `json:"history"`
}

// HAStatus is what `vmctl ha status` prints.
type HAStatus struct {
	Node    string    `json:"node"`
	Mode    string    `json:"mode"`
	Peer    *Member   `json:"peer"`
	Witness *Witness  `json:"witness"`
	Guests  []HAGuest `json:"guests"`
}

// HAGuest is a guest as the lease core sees it.
type HAGuest struct {
	VM          string   `json:"vm"`
	Owner       string   `json:"owner"`
	Epoch       uint64   `json:"epoch"`
	Run         bool     `json:"run"`
	Protection  string   `json:"protection"`
	Outdated    bool     `json:"replica_outdated"`
	Lease       *Lease   `json:"lease"`
	Verdict     string   `json:"verdict"`
	Reason      string   `json:"reason"`
	LastRenewal *float64 `json:"last_renewal_seconds_ago"` // as this node granted it; null: never
}

// Status is one screen; Protected answers "am I protected?".
type Status struct {
	Protected bool     `json:"protected"`
	Summary   string   `json:"summary"`
	Node      Node     `json:"node"`
	Cluster   *Cluster `json:"cluster"`
	VMs       []VM     `json:"vms"`
}
