package api

import "vmctl/vm/specs"

// Values of VM.State in addition to QEMU's run states.
const (
	StateFrozen  = "frozen"
	StateUnknown = "unknown"
)

// VM describes a guest, as `vmctl vm show` prints it. State is a QEMU run state, "stopped",
// "frozen" (the lease has expired) or "unknown" (the owner is unreachable).
type VM struct {
	Name       string      `json:"name"`
	UUID       string      `json:"uuid"`
	State      string      `json:"state"`
	Reason     string      `json:"reason,omitempty"` // explains State
	Owner      string      `json:"owner"`
	Epoch      uint64      `json:"epoch"`
	Node       string      `json:"node"` // node that served the request
	Run        bool        `json:"run"`  // the guest is supposed to be running, whatever its actual state
	Protection Protection  `json:"protection"`
	RPOSeconds *float64    `json:"rpo_seconds"` // age of the newest checkpoint on the partner; null if there is none
	Checkpoint *Checkpoint `json:"checkpoint"`
	Replica    *Replica    `json:"replica"`
	Lease      *Lease      `json:"lease"`
	GuestAgent *GuestAgent `json:"guest_agent,omitempty"` // nil if the guest is not running or has no agent port
	PID        int         `json:"pid"`
	QMPSocket  string      `json:"qmp_socket"`
	SerialLog  string      `json:"serial_log"`
	VNCSocket  string      `json:"vnc_socket,omitempty"` // path on the owner; empty without a screen or when not running
	CPUs       int         `json:"cpus"`
	Memory     string      `json:"memory"`
	Restarts   int         `json:"restarts"`
	Spec       any         `json:"spec,omitempty"`
	// Booted is set if the running QEMU is known to have booted the guest rather than resumed it.
	Booted bool `json:"booted,omitempty"`
	// Virtio is "legacy" if the guest's virtio devices offer only that interface, and empty otherwise.
	Virtio string `json:"virtio,omitempty"`
	// CPUModel is a short form of the spec's CPU model, including the name of its x86-64 feature
	// level.
	CPUModel string                  `json:"cpu_model,omitempty"`
	Home     string                  `json:"home,omitempty"` // node on which the user prefers the guest to run
	Recovery *RecoveryStatus         `json:"recovery,omitempty"`
	Warnings []string                `json:"warnings,omitempty"` // warnings about the operation just performed
	Arriving *PostCopyProgress       `json:"arriving,omitempty"` // post-copy progress; nil once all memory has arrived
	Filling  *InstantRestoreProgress `json:"filling,omitempty"`  // progress of streaming the disks from a backup (instant restore); nil once they are complete
	// Promote says how to fail the guest over to this node by hand. It is set only if no automatic
	// failover is possible, so that an operator must decide.
	Promote *ManualFailoverAdvice `json:"promote,omitempty"`

	Pending []specs.Difference `json:"pending,omitempty"` // changes that wait for the next start

	// Health says whether the guest does what it should; see GuestRunning.
	Health string `json:"health,omitempty"`
	// Actions lists what the guest's state allows. A call can still be refused, as for the caller's role or a lack of memory.
	Actions []string `json:"actions,omitempty"`
	// Refusals says why an action is refused, unless the state makes that obvious.
	Refusals map[string]string `json:"refusals,omitempty"`
	// Cautions says, by action, what a user should know before it.
	Cautions map[string]string `json:"cautions,omitempty"`
	// Created is when the guest was created or recreated in this cluster.
	Created Time `json:"created,omitzero"`
	// StopTimeoutSeconds is how long a stop or reboot waits for a guest that does not use its disks.
	StopTimeoutSeconds float64 `json:"stop_timeout_seconds,omitempty"`
	InDrill            bool    `json:"in_drill,omitempty"`
	TakingOver         bool    `json:"taking_over,omitempty"` // the stopped guest's replica is becoming its disks

	// Redundancy is omitted unless the guest's owner has answered.
	Redundancy *Redundancy `json:"redundancy,omitempty"`

	Description string            `json:"description,omitempty"`
	Labels      map[string]string `json:"labels,omitempty"`
	Template    bool              `json:"template,omitempty"`
	Locked      bool              `json:"locked,omitempty"`
	Devices     []GuestDevice     `json:"devices,omitempty"`

	Disks     []DiskFile `json:"disks,omitempty"`     // disk files on the owner
	Addresses []string   `json:"addresses,omitempty"` // known addresses of the running guest, preferred address first

	Dropped []DroppedFrames `json:"dropped,omitempty"`

	Kept   []DivergedDisks `json:"kept,omitempty"`   // copies of the disks that former owners set aside after failovers
	Backup *GuestBackup    `json:"backup,omitempty"` // omitted if the guest was never backed up
	DR     *DRGuest        `json:"dr,omitempty"`     // omitted unless the guest is replicated with another site

	// Verified is the result of the last comparison of the replica with the disks of the node that
	// now owns the guest.
	Verified *ReplicaVerification `json:"verified,omitempty"`

	// Revision is for IfGuestHeader.
	Revision string `json:"revision,omitempty"`
}

// Covered returns the guest's effective protection level, which may be lower than the configured
// level.
func (v VM) Covered() (effectiveLevel string) {
	switch {
	case v.Replica != nil && v.Replica.Bootable && v.Replica.Lacks == "":
		return "restart"
	case v.Replica == nil || v.Replica.State != "synced" || v.Replica.Lacks != "":
		return "none"
	case v.Protection.Configured != "":
		return "restart"
	case v.Protection.Level == "ft" && v.Protection.Output == nil && v.Replica.Trial != nil && v.Replica.Trial.State == TrialLoads:
		return "resume"
	case v.Protection.Resumes() && (v.Replica.Trial == nil || v.Replica.Trial.State != TrialLoads):
		return "restart"
	}
	return v.Protection.Level
}

// Redundancy holds the facts from which the effect of a failure on a guest is computed, as its owner sees them.
type Redundancy struct {
	Partner            string `json:"partner,omitempty"`
	PartnerReachable   bool   `json:"partner_reachable"`
	ThirdVote          string `json:"third_vote,omitempty"` // a node or the witness
	ThirdVoteReachable bool   `json:"third_vote_reachable"`
	TiebreakerInForce  bool   `json:"tiebreaker_in_force"`
	ReplicaCurrent     bool   `json:"replica_current"` // the replica has every acknowledged write
	// Lacks is like Replica.Lacks, also for a stopped guest. LacksPrerequisite is set if that is a prerequisite of the host.
	Lacks             string        `json:"lacks,omitempty"`
	LacksPrerequisite bool          `json:"lacks_prerequisite,omitempty"`
	Paths             []NetworkPath `json:"paths,omitempty"`         // from the owner to the partner
	NoEvacuation      string        `json:"no_evacuation,omitempty"` // why the guest would not migrate if it lost an uplink
	// ImageDamage says why the owner cannot use an image of the stopped guest.
	ImageDamage string `json:"image_damage,omitempty"`
}

// DiskFile is the location of a guest's disk.
type DiskFile struct {
	Name   string `json:"name"`
	Path   string `json:"path"`
	Format string `json:"format"`
	// SizeBytes is the size that the guest sees, and UsedBytes the space that the disk takes on its owner. Each is omitted if unknown.
	SizeBytes int64  `json:"size_bytes,omitempty"`
	UsedBytes *int64 `json:"used_bytes,omitempty"`
	// Displaced is set if the user gave the disk's file with the path= option, but the disk
	// currently lives in another file.
	Displaced bool `json:"displaced,omitempty"`
	// Returning is set while the disk is being copied back to the file that the user gave with the
	// path= option.
	Returning bool `json:"returning,omitempty"`
	// Pool and ReplicaPool are the storage pools that hold the disk and its replica. Each is omitted if
	// that copy is in no pool or does not exist.
	Pool        string `json:"pool,omitempty"`
	ReplicaPool string `json:"replica_pool,omitempty"`
	Warning     string `json:"warning,omitempty"` // set if one failure of storage would take both copies
	Shared      bool   `json:"shared,omitempty"`  // the disk has one copy, in a shared pool
}

// InstantRestoreProgress is the progress of an instant restore, in which a guest runs while its disks are streamed
// from a backup.
type InstantRestoreProgress struct {
	Place    string  `json:"place"`
	Backup   string  `json:"backup"`   // backup ID
	Progress float64 `json:"progress"` // 0 to 1
	// Protection is the level that the guest regains when its disks are complete; empty means none.
	Protection string `json:"protection,omitempty"`
}

// PostCopyProgress is the progress of a post-copy migration, in which a guest runs before all its memory
// has arrived.
type PostCopyProgress struct {
	From     string  `json:"from"`     // node that holds the remaining memory
	Progress float64 `json:"progress"` // 0 to 1
}

// RecoveryStatus is the progress of automatically starting a guest on this node, or of moving it back to
// its preferred node (failback). State is idle, waiting, starting, running, retrying, failed or
// left. "left" means that the guest's policy is to wait for a manual start.
type RecoveryStatus struct {
	State  string `json:"state"`
	Reason string `json:"reason,omitempty"`
}

// Protection describes a guest's protection settings and status.
type Protection struct {
	Level           string  `json:"level"`
	Now             string  `json:"now,omitempty"` // protection level in effect right now, as reported by the guest's owner
	IntervalSeconds float64 `json:"interval_seconds"`
	ResyncRate      int64   `json:"resync_rate,omitempty"` // bytes per second; 0 means unlimited
	// Configured is the guest's own level, none or restart, while a migration has raised Level. A failover then
	// boots the guest from its newest disks.
	Configured string `json:"configured,omitempty"`
	// Pending is the level of an instantly restored guest's backup, until the guest has regained it.
	Pending string `json:"pending,omitempty"`
	// Degraded says what level ft does with the guest's network output while the partner is
	// unavailable: "run" sends it unbuffered, and "hold" blocks it.
	Degraded string `json:"degraded,omitempty"`
	// LatencySeconds is the target for how long level ft delays the guest's network output. It
	// limits the median delay.
	LatencySeconds float64 `json:"latency_seconds,omitempty"`
	// MaxSlowdown is the percentage of time that the guest may be paused to meet LatencySeconds.
	MaxSlowdown float64               `json:"max_slowdown,omitempty"`
	Output      *OutputBufferingStats `json:"output,omitempty"` // set for a running guest with level ft, or with DurableInForce
	// Durable is set if level resume holds the output that follows a flush. The guest's owner reports DurableInForce
	// if a failover would resume the guest with every flushed write that a client can have heard of.
	Durable        bool `json:"durable,omitempty"`
	DurableInForce bool `json:"durable_in_force,omitempty"`
	// FastFailover is set if the guest may fail over without waiting for its lease to expire. Its owner reports
	// either FastFailoverInForce, if it would do so now, or in FastFailoverReason why not.
	FastFailover        bool   `json:"fast_failover,omitempty"`
	FastFailoverInForce bool   `json:"fast_failover_in_force,omitempty"`
	FastFailoverReason  string `json:"fast_failover_reason,omitempty"`
	// DirtyTracking is the method by which checkpoints find a running guest's dirty pages:
	// uffd-async, uffd-sync or hashing. DirtyTrackingReason explains why hashing is used.
	DirtyTracking       string `json:"dirty_tracking,omitempty"`
	DirtyTrackingReason string `json:"dirty_tracking_reason,omitempty"`
	// BufferBytes is the size of the buffer into which the guest's node copies dirty pages for a
	// checkpoint.
	BufferBytes int64 `json:"buffer_bytes,omitempty"`
	// Strain explains why checkpoints are less frequent than configured, or why they throttle the
	// guest.
	Strain string `json:"strain,omitempty"`
	// State says what the replica is good for now; see ProtectionNone. Reason may explain it.
	State  string `json:"state,omitempty"`
	Reason string `json:"reason,omitempty"`
	// OutputBlocked is set while Degraded "hold" blocks the guest's network output.
	OutputBlocked bool `json:"output_blocked,omitempty"`
}

// Resumes reports whether a failover resumes the guest from its memory instead of booting it.
func (p Protection) Resumes() bool { return p.Level == "resume" || p.Level == "ft" }

// AwaitsDurability reports whether a failover would roll the guest back like plain resume, although it is configured as durable.
func (p Protection) AwaitsDurability() bool {
	return p.Durable && !p.DurableInForce && p.Now == "resume"
}

// OutputBufferingStats holds recent statistics of output buffering: how long the guest's held network
// packets waited for the partner to acknowledge a checkpoint.
type OutputBufferingStats struct {
	MedianMS float64 `json:"median_ms"`
	P99MS    float64 `json:"p99_ms"`

	DroppedBytes int64 `json:"dropped_bytes,omitempty"` // output dropped because the buffer was full
}

// Checkpoint describes the newest checkpoint that the partner has committed.
type Checkpoint struct {
	Epoch    uint64  `json:"epoch"`
	Sequence uint64  `json:"sequence"`
	Time     Time    `json:"time"`
	PauseMS  float64 `json:"pause_ms"`
	Bytes    int64   `json:"bytes"`
}

// Replica describes the partner's copy of a guest. State is one of none, connecting, resync, synced
// and outdated.
type Replica struct {
	Node           string  `json:"node"`
	State          string  `json:"state"`
	Reason         string  `json:"reason,omitempty"`
	SyncedSequence uint64  `json:"synced_sequence"`
	Progress       float64 `json:"progress"` // resync progress, 0 to 1
	// RemainingSeconds is the estimated time left for the resync, omitted if unknown.
	RemainingSeconds float64          `json:"remaining_seconds,omitempty"`
	Trial            *QEMUCompatCheck `json:"trial,omitempty"` // whether the partner's QEMU can load the guest's checkpoints, as reported by the owner
	// Standby is the state of the QEMU process that waits on the replica's node to resume the
	// guest. It is empty if unknown.
	Standby       string               `json:"standby,omitempty"`
	StandbyReason string               `json:"standby_reason,omitempty"` // why there is no standby
	Resync        *Resync              `json:"resync,omitempty"`         // disk resync
	ActivityLog   *ActivityLog         `json:"activity_log,omitempty"`
	Verifying     *ReplicaVerification `json:"verifying,omitempty"` // verification in progress
	// Lacks names a prerequisite that is missing on the replica's node, such as a bridge. The guest
	// cannot fail over while Lacks is set.
	Lacks string `json:"lacks,omitempty"`
	// ThirdVote names the node or witness that decides the guest's failover in a grown cluster.
	// NoThirdVote says why it could not do so now.
	ThirdVote   string `json:"third_vote,omitempty"`
	NoThirdVote string `json:"no_third_vote,omitempty"`
	// Bootable is set while a new replica has all disk writes, but not the guest's memory yet. A failover would boot the guest.
	Bootable bool `json:"bootable,omitempty"`
	// Seed is set while the disks are copied to the node that is to hold the replica next.
	Seed *ReplicaSeed `json:"seed,omitempty"`

	Fallback *ReplicaFallbackState `json:"fallback,omitempty"` // what a manual failover would start from; omitted while the replica is in sync
}

// ReplicaSeed is the progress of a copy to a guest's next replica node.
type ReplicaSeed struct {
	Node             string  `json:"node"`
	Progress         float64 `json:"progress"` // 0 to 1
	RemainingSeconds float64 `json:"remaining_seconds,omitempty"`
}

// ReplicaFallbackState describes the older guest state that an out-of-sync replica can still provide. The guest
// would start from that state if a user forced a failover. Such a failover never happens
// automatically.
type ReplicaFallbackState struct {
	To         string   `json:"to"`
	Time       *Time    `json:"time,omitempty"`        // time of the fallback state
	AgeSeconds *float64 `json:"age_seconds,omitempty"` // age of the fallback state
	Bytes      int64    `json:"bytes"`                 // disk space that the fallback state uses on the partner
	// Unflushed is set if a flush of the replica has failed, or its host lost power while it wrote to the
	// disks without flushes. Up to one second of the last writes is then missing.
	Unflushed bool `json:"unflushed,omitempty"`
}

// Values of Resync.Kind.
const (
	ResyncFull    = "full"    // all data is compared
	ResyncPartial = "partial" // only data that changed while the replica was unreachable
)

// Resync describes the current or last resync of the replica's disks. DirtyBytes is the amount of
// data that may currently differ; it is also valid while the partner is unreachable.
type Resync struct {
	Kind          string `json:"kind,omitempty"`
	TotalBytes    int64  `json:"total_bytes"`
	ComparedBytes int64  `json:"compared_bytes"`
	SentBytes     int64  `json:"sent_bytes"`
	DirtyBytes    int64  `json:"dirty_bytes"`
	// HoleBytes is the part of ComparedBytes that was skipped because it is a hole on both nodes.
	HoleBytes      int64  `json:"hole_bytes,omitempty"`
	BytesPerSecond int64  `json:"bytes_per_second,omitempty"` // set while the resync runs
	Reason         string `json:"reason,omitempty"`           // why a full resync is needed
}

// ActivityLog describes the log of recently written ("hot") disk regions, as in DRBD. After the
// guest's host crashes, a resync compares only those regions, HotBytes in total, plus any other
// recent writes.
type ActivityLog struct {
	HotBytes   int64  `json:"hot_bytes"`
	LimitBytes int64  `json:"limit_bytes"`
	Reason     string `json:"reason,omitempty"` // why the log is currently inactive
}

// Lease describes a node's time-limited permission to run a guest.
type Lease struct {
	Required         bool    `json:"required"`
	RemainingSeconds float64 `json:"remaining_seconds"` // negative if the lease has expired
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
	Watchdog    string  `json:"watchdog,omitempty"` // watchdog device that resets this host
	// ListenAddrs lists all addresses for other nodes' connections in order of preference. Listen is the first.
	ListenAddrs []string `json:"listen_addrs,omitempty"`
	// Uplinks describes the bridges that running guests of any node use.
	Uplinks []Uplink `json:"uplinks,omitempty"`
	Pools   []Pool   `json:"pools,omitempty"` // this node's storage pools
	// DisksOutsidePools are the paths of this node's disks and replicas that are in no pool.
	DisksOutsidePools []string `json:"disks_outside_pools,omitempty"`
	// WatchdogLeaseSeconds is the shortest lease duration with which the watchdog still resets a
	// hung host before other nodes start its guests.
	WatchdogLeaseSeconds float64 `json:"watchdog_lease_seconds,omitempty"`

	Console *ConsoleStatus `json:"console,omitempty"` // omitted if the node serves no web console
	Notify  []NotifyTarget `json:"notify,omitempty"`  // notification targets for events and alarms
}

// Cluster describes the cluster that this node belongs to.
type Cluster struct {
	Name    string   `json:"name"`
	ID      string   `json:"id"`
	Mode    string   `json:"mode"` // tiebreaker: witness, fence, bias (a preferred node) or none
	Bias    string   `json:"bias,omitempty"`
	Self    string   `json:"self"`
	Members []Member `json:"members"`
	Witness *Witness `json:"witness"`

	FenceDelaySeconds float64 `json:"fence_delay_seconds,omitempty"`

	LeaseSeconds float64 `json:"lease_seconds"`
	// TakeoverSeconds is how long a node must be unreachable before its guests fail over. During a
	// change of the lease duration, it is based on the longer of the old and new durations.
	TakeoverSeconds float64 `json:"takeover_seconds"`

	// Grown is set if more than two nodes can join. The next two fields are set only then. The mode is then
	// witness if pairs can have a third vote, from a node or from Witness.
	Grown                 bool        `json:"grown,omitempty"`
	Etcd                  *EtcdStatus `json:"etcd,omitempty"`
	ReprotectAfterSeconds float64     `json:"reprotect_after_seconds,omitempty"`

	Keys ClusterKeys `json:"keys,omitzero"`

	Warnings []string   `json:"warnings,omitempty"` // about the change that returns the cluster
	Exposed  []Exposure `json:"exposed,omitempty"`  // by the host that the change has revoked, removed or replaced
}

// LeaseChange is a request to change the lease duration.
type LeaseChange struct {
	Seconds float64 `json:"lease_seconds"`
}

// ModeChange is a request to change the cluster's tiebreaker.
type ModeChange struct {
	Mode         string  `json:"mode"`
	Bias         string  `json:"bias,omitempty"`
	DelaySeconds float64 `json:"fence_delay_seconds,omitempty"`
}

// FenceCheck is the peer's power state, as reported by a node's fencing device.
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
	// CPUs and MemoryBytes are the node's capacity for guests; 0 means unknown. NeededCPUs and
	// NeededBytes are what the node would need to also run the protected guests of a failed node.
	// Fits reports whether the capacity covers that need; null means unknown.
	CPUs        int   `json:"cpus"`
	MemoryBytes int64 `json:"memory_bytes"`
	NeededCPUs  int   `json:"needed_cpus"`
	NeededBytes int64 `json:"needed_bytes"`
	Fits        *bool `json:"fits"`
	// FileBytes is the size of the tmpfs for guest memory; 0 means unknown.
	// NeededFileBytes is how much of it the node would need if another node failed.
	FileBytes       int64 `json:"file_bytes"`
	NeededFileBytes int64 `json:"needed_file_bytes"`

	State MemberState `json:"state,omitempty"` // in service, in maintenance or shut down, as the node last announced

	Key     string `json:"key,omitempty"`     // the SHA-256 fingerprint of the pinned public key
	Revoked bool   `json:"revoked,omitempty"` // the host is shut out

	// In a grown cluster, Votes counts the guests for which the node holds a third vote. EndedSeats counts its lease
	// records of former replicas and removed guests, which wait for another node's confirmation.
	Votes      int               `json:"votes,omitempty"`
	EndedSeats int               `json:"ended_seats,omitempty"`
	Labels     map[string]string `json:"labels,omitempty"`

	// Paths describes the network paths to the node in order of preference. It is empty for this node.
	Paths []NetworkPath `json:"paths,omitempty"`

	// Version and QEMU are empty until the node has reported them.
	Version string         `json:"version,omitempty"`
	QEMU    string         `json:"qemu,omitempty"`
	Console *ConsoleStatus `json:"console,omitempty"` // omitted if the node serves no web console
}

// ConsoleStatus describes the web console of a node.
type ConsoleStatus struct {
	URL                string `json:"url"`
	CertificateExpires Time   `json:"certificate_expires"`
	KeyPin             string `json:"key_pin"` // see KeyPin
}

// Uplink says whether a bridge of a host reaches the LAN.
type Uplink struct {
	Bridge string `json:"bridge"`
	Up     bool   `json:"up"`
	Reason string `json:"reason,omitempty"` // why the uplink is lost; names the interface
}

// NetworkPath is one of the addresses at which this node reaches another node.
type NetworkPath struct {
	Addr          string `json:"addr"`
	Interface     string `json:"interface,omitempty"` // the local interface that the path last used
	Up            bool   `json:"up"`                  // heartbeats are answered on this path
	HeartbeatOnly bool   `json:"heartbeat_only"`      // replication is kept off this path
	Replication   bool   `json:"replication"`         // new replication streams use this path
}

// Witness describes the cluster's witness, which acts as the tiebreaker.
type Witness struct {
	Name      string   `json:"name"`
	Addr      string   `json:"addr"`
	Reachable bool     `json:"reachable"`
	SeenAgo   *float64 `json:"seen_seconds_ago"`
}

// JoinToken admits one node to a cluster, or enrolls one cluster with a witness.
type JoinToken struct {
	Token   string `json:"token"`
	Expires Time   `json:"expires"`
	Command string `json:"command,omitempty"` // the command that uses the token
}

// FailoverExplanation explains why a guest does or does not run on a node. It holds the lease protocol's current
// decision (Verdict) and the events that led to it.
type FailoverExplanation struct {
	VM      string `json:"vm"`
	Verdict string `json:"verdict"`
	Reason  string `json:"reason"`
	// Recovery is the progress of automatically starting the guest, or of moving it back to its
	// preferred node.
	Recovery  *RecoveryStatus       `json:"recovery,omitempty"`
	Isolation string                `json:"isolation,omitempty"` // what happens to the guest when its lease expires
	Fallback  *ReplicaFallbackState `json:"fallback,omitempty"`  // older guest state from which a manual failover to the partner would start
	// Promote says how to fail the guest over to this node by hand. It is set only if no automatic
	// failover is possible, so that an operator must decide.
	Promote *ManualFailoverAdvice `json:"promote,omitempty"`
	History []Event               `json:"history"`

	// Placement says which nodes of a grown cluster have the guest, and why. Seat increases whenever the
	// guest's replica is placed anew; it is the highest number that this node knows of.
	Placement string `json:"placement,omitempty"`
	Seat      uint64 `json:"seat,omitempty"`
}

// HAStatus is what `vmctl ha status` prints.
type HAStatus struct {
	Node    string    `json:"node"`
	Mode    string    `json:"mode"`
	Peer    *Member   `json:"peer"` // null unless there is exactly one other node
	Peers   []Member  `json:"peers,omitempty"`
	Witness *Witness  `json:"witness"`
	Guests  []HAGuest `json:"guests"`
}

// HAGuest says which node owns a guest and what the state of its lease is.
type HAGuest struct {
	VM          string   `json:"vm"`
	Owner       string   `json:"owner"`
	Epoch       uint64   `json:"epoch"`
	Run         bool     `json:"run"`
	Protection  string   `json:"protection"`
	Outdated    bool     `json:"replica_outdated"`
	Partner     string   `json:"partner,omitempty"`    // in a grown cluster: the node of the replica
	ThirdVote   string   `json:"third_vote,omitempty"` // in a grown cluster, if this node is in the guest's pair
	Lease       *Lease   `json:"lease"`
	Verdict     string   `json:"verdict"`
	Reason      string   `json:"reason"`
	LastRenewal *float64 `json:"last_renewal_seconds_ago"` // seconds since this node last acknowledged a renewal of the guest's lease; null if it never has
}

// Status is the summary that `vmctl status` prints. Protected says whether the guests with a protection level
// would survive every single failure, and Summary explains that in one line.
type Status struct {
	Protected bool     `json:"protected"`
	Summary   string   `json:"summary"`
	Node      Node     `json:"node"`
	Cluster   *Cluster `json:"cluster"`
	VMs       []VM     `json:"vms"`
	// DR holds the guests that this site sends to other sites, and those that it receives.
	DR []DRGuest `json:"dr,omitempty"`
	// Risks holds, for each guest that would not, one failure that loses it. The most urgent comes first.
	Risks []FailoverPrediction `json:"risks,omitempty"`

	// Health is the most serious condition of the site; see SiteHealthy.
	Health    string      `json:"health,omitempty"`
	Incidents []Incident  `json:"incidents,omitempty"`
	Alarms    []SiteAlarm `json:"alarms,omitempty"` // of all reachable nodes
	// AlarmsUnknown names the reachable nodes that have not reported their alarms in time.
	AlarmsUnknown []string `json:"alarms_unknown,omitempty"`
}

// GuestAgent is the status of the QEMU guest agent. ClockBehindSeconds is how far the guest's clock
// lagged the host's at the last response; it is negative if the guest's clock was ahead.
type GuestAgent struct {
	Answers            bool     `json:"answers"`
	Reason             string   `json:"reason,omitempty"`
	Seen               *Time    `json:"seen"`
	ClockBehindSeconds *float64 `json:"clock_behind_seconds"`
	TimedOut           bool     `json:"timed_out,omitempty"` // Reason is only that no reply has arrived
}

// ManualFailoverAdvice describes a manual failover to this node. Only an operator can order it, because only
// the operator can confirm that the guest does not run on its owner's host.
type ManualFailoverAdvice struct {
	Command string `json:"command"`  // exact command to run on this node
	PeerOff string `json:"peer_off"` // node whose host must be powered off
	Cost    string `json:"cost"`     // describes the data or state that the guest would lose in this failover
	// CutOff warns that this node may have lost its own network, in which case the owner may still
	// run the guest. The text gives the evidence, and is empty if there is none.
	CutOff string `json:"cut_off,omitempty"`
	// Node is where the guest would run. AlsoOff names further nodes whose hosts must be powered off. RemovesHosts is set
	// if the command removes all those nodes from the cluster. It rebuilds etcd for that, unless KeepsEtcd is set.
	Node         string   `json:"node,omitempty"`
	AlsoOff      []string `json:"also_off,omitempty"`
	RemovesHosts bool     `json:"removes_hosts,omitempty"`
	KeepsEtcd    bool     `json:"keeps_etcd,omitempty"`
}
